//! `drain`, `undrain`, `leave` and `forget`: taking nodes out of service, and back in.

use std::time::Duration;

use embermesh_types::mesh_api::{DrainOutcome, DrainRequest, Forgotten, LeaveRequest, Member, Members};
use hyper::{Method, StatusCode};
use serde_json::json;

use super::all_nodes::{Answers, members, path};
use super::intent::confirm;
use super::progress;
use super::{CommandError, Exit};
use crate::commands::cli::{DrainArgs, NodesArgs};
use crate::commands::client::{Answer, Client, ClientError};
use crate::commands::output::{Output, details};

/// The request timeout when the node uses its configured drain deadline. Longer than any run may take.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(70);

pub(super) async fn drain(client: &Client, args: &DrainArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let deadline_ms = args.deadline.map(|deadline| u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX));
    let body = &DrainRequest { deadline_ms, force: args.force };
    let deadline = args.deadline.unwrap_or(DRAIN_TIMEOUT).saturating_add(client.deadline());
    let send = |path: String| async move { client.send(Method::POST, &path, Some(body), deadline).await };
    let (exit, drained) = if args.nodes.all_nodes {
        let ask = |path| async move { drain_outcome(&send(path).await?) };
        let answers = Answers::gather(members(client).await?, "drain", ask).await;
        answers.successes().flat_map(|(_, outcome)| &outcome.volumes).for_each(|fate| output.remark(fate));
        let headings = ["DRAINED", "LEFT", "CALLS AT PEERS", "OWED", "KILLED", "GIVEN UP"];
        let row = |outcome: &_| outcome_fields(outcome, true).into_iter().map(|(_, value)| value).collect();
        (answers.print(output, &headings, row)?, answers.successes().all(|(_, outcome)| outcome.drained))
    } else {
        let node = args.nodes.node.as_deref();
        let listing = format!("/mesh/v1/containers?all_nodes={}", node.is_some());
        let describe = async |all: &[_]| progress::of_drain(all, node);
        let answer = progress::showing(send(path(node, "drain")), client, &listing, output, describe).await?;
        let outcome = drain_outcome(&answer)?;
        output.answer(&answer.body, || details(outcome_fields(&outcome, args.force)))?;
        outcome.volumes.iter().for_each(|fate| output.remark(fate));
        (Exit::Ok, outcome.drained)
    };
    if drained {
        return Ok(exit);
    }
    output.remark(match args.force {
        true => "hint: runs at peers continue, and their activations stay pending until they end; ask again",
        false => "hint: the node is still draining; ask again, or end the remaining work with --force",
    });
    Ok(Exit::Unavailable)
}

pub(super) async fn undrain(client: &Client, nodes: &NodesArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let send = |path: String| async move { client.post(&path, &json!({})).await };
    if nodes.all_nodes {
        let ask = |path| async move { send(path).await.map(drop) };
        let answers = Answers::gather(members(client).await?, "undrain", ask).await;
        return answers.print(output, &["STATE"], |()| vec!["live".to_owned()]);
    }
    let answer = send(path(nodes.node.as_deref(), "undrain")).await?;
    confirm(&answer, output, || format!("{} takes work again", nodes.node.as_deref().unwrap_or("the node")))
}

pub(super) async fn leave(
    client: &Client,
    nodes: &NodesArgs,
    force: bool,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let send = |path: String| async move { client.post(&path, &LeaveRequest { force }).await };
    if nodes.all_nodes {
        let ask = |path| async move { send(path).await.map(drop) };
        // The asked node passes the calls on. It goes last, and stays for another try if a call fails.
        let (own, peers) = members(client).await?.into_iter().partition(|member| member.is_self);
        let mut answers = Answers::gather(peers, "leave", ask).await;
        if answers.0.iter().all(|(_, answer)| answer.is_ok()) {
            answers.0.extend(Answers::gather(own, "leave", ask).await.0);
        } else {
            output.remark("some peers did not confirm, so the node you called stays in the mesh: `embermesh forget` any dead nodes, then repeat this command");
        }
        return answers.print(output, &["STATE"], |()| vec!["leaving".to_owned()]);
    }
    super::volume::ask_before_leave(client, nodes.node.as_deref(), force, output).await?;
    let answer = send(path(nodes.node.as_deref(), "leave")).await?;
    let node = nodes.node.as_deref().unwrap_or("the node");
    confirm(&answer, output, || format!("{node} leaves the mesh; its agent ends once it is empty"))
}

/// A live node among them stops the command before it forgets any. Another failure concerns only its own node.
pub(super) async fn forget(
    client: &Client,
    mut nodes: Vec<String>,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    nodes.sort();
    nodes.dedup();
    if let [node] = nodes.as_slice() {
        return forget_one(client, node, output).await;
    }
    let Members { members } = client.get("/mesh/v1/members").await?.parse()?;
    let mut live = members.iter().filter(|member| !matches!(&*member.state, "dead" | "left"));
    if let Some(Member { node_id, .. }) = live.find(|member| nodes.contains(&member.node_id)) {
        return Err(CommandError::Conflict(format!(
            "node {node_id} is live, so no node was forgotten: leave it out, or use `embermesh leave --node {node_id}` first"
        )));
    }
    let mut exit = Exit::Ok;
    for node in &nodes {
        let outcome = forget_one(client, node, output).await.unwrap_or_else(|error| {
            error.report(output);
            error.exit()
        });
        if exit == Exit::Ok {
            exit = outcome;
        }
    }
    Ok(exit)
}

async fn forget_one(client: &Client, node: &str, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = client.post(&path(Some(node), "forget"), &json!({})).await?;
    let Forgotten { node_id, errors, down } = answer.parse()?;
    let (exit, by) =
        if errors.is_empty() { (Exit::Ok, "all live nodes") } else { (Exit::Unavailable, "only some nodes") };
    output.answer(&answer.body, || format!("{by} have forgotten {node_id}"))?;
    for service in down {
        output.remark(&format!("warning: {}\nhint: {}", service.problem.found, service.problem.mend));
    }
    errors.iter().for_each(|error| output.remark(&format!("error: {error}")));
    Ok(exit)
}

/// A 409 carries either what is left, or the reason why there is no drain.
fn drain_outcome(answer: &Answer) -> Result<DrainOutcome, ClientError> {
    match answer.parse() {
        Ok(outcome) if answer.status == StatusCode::CONFLICT => Ok(outcome),
        _ => answer.clone().ok()?.parse(),
    }
}

fn outcome_fields(outcome: &DrainOutcome, force: bool) -> Vec<(&'static str, String)> {
    let left = if outcome.left.is_empty() { "-".to_owned() } else { outcome.left.join(", ") };
    let mut told = vec![
        ("drained", if outcome.drained { "yes" } else { "no" }.to_owned()),
        ("left", left),
        ("calls at peers", outcome.at_peers.to_string()),
        ("owed", outcome.owed.to_string()),
    ];
    if force {
        told.extend([("killed", outcome.killed.to_string()), ("given up", outcome.given_up.to_string())]);
    }
    told
}
