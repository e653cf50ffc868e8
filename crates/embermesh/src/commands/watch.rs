//! `watch`: the node's events as they happen.

use std::collections::HashSet;
use std::future::Future;
use std::time::Duration;

use embermesh_types::mesh_api::EventView;
use futures::stream::{FuturesUnordered, StreamExt as _};
use serde::de::IgnoredAny;

use super::all_nodes::{members, path};
use super::{CommandError, Exit};
use crate::commands::cli::{Format, WatchArgs};
use crate::commands::client::{Client, ClientError, EventStream};
use crate::commands::output::{Output, utc, visible};

/// How often `--all-nodes` looks for members that it does not follow yet.
const MEMBERS_EVERY: Duration = Duration::from_secs(2);

pub(super) async fn run(client: &Client, args: &WatchArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let interrupted = async {
        // Without a handler Ctrl-C ends the process as it does by default.
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
    };
    if args.nodes.all_nodes {
        return tokio::select! {
            () = interrupted => Ok(Exit::Ok),
            ended = follow_all(client, args.count, output) => ended,
        };
    }
    let events = client.events(&path(args.nodes.node.as_deref(), "events")).await?;
    follow(events, args.count, interrupted, output).await
}

/// Follows every live member, including those that join or restart meanwhile.
async fn follow_all(client: &Client, count: Option<u64>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let next = |node: String, events| async move { (next_event(client, &node, events).await, node) };
    let (mut followed, mut pending, mut seen) = (HashSet::new(), FuturesUnordered::new(), 0);
    let mut refresh = tokio::time::interval(MEMBERS_EVERY);
    refresh.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while count.is_none_or(|count| seen < count) {
        tokio::select! {
            _ = refresh.tick() => {
                let live = members(client).await?.into_iter().filter(|member| member.state != "dead");
                let new = live.filter(|member| followed.insert(member.node_id.clone()));
                pending.extend(new.map(|member| next(member.node_id, None)));
            }
            Some((event, node)) = pending.next() => match event {
                Ok(Some((data, events))) => {
                    print(&data, output)?;
                    seen += 1;
                    pending.push(next(node, Some(events)));
                }
                ended => {
                    let why = ended.err().map_or_else(|| "its stream ended".to_owned(), |error| error.to_string());
                    output.remark(&format!("the events of {node} are missing for now: {why}"));
                    followed.remove(&node);
                }
            },
        }
    }
    Ok(Exit::Ok)
}

/// A member's next event and its stream, which is opened if there is none yet.
async fn next_event(
    client: &Client,
    node: &str,
    events: Option<EventStream>,
) -> Result<Option<(String, EventStream)>, ClientError> {
    let mut events = match events {
        Some(events) => events,
        None => client.events(&path(Some(node), "events")).await?,
    };
    Ok(events.next().await?.map(|data| (data, events)))
}

async fn follow(
    mut events: EventStream,
    count: Option<u64>,
    interrupted: impl Future<Output = ()>,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    tokio::pin!(interrupted);
    let mut seen = 0;
    while count.is_none_or(|count| seen < count) {
        let data = tokio::select! {
            () = &mut interrupted => return Ok(Exit::Ok),
            data = events.next() => data?,
        };
        let Some(data) = data else {
            output.remark("the node ended the stream of events; it may be stopping");
            return Ok(Exit::Unavailable);
        };
        print(&data, output)?;
        seen += 1;
    }
    Ok(Exit::Ok)
}

fn print(data: &str, output: &mut Output<'_>) -> std::io::Result<()> {
    match line(data, output.format) {
        Ok(line) => output.line(&line)?,
        Err(e) => output.remark(&format!("left out an event that can't be understood ({e}): {}", visible(data))),
    }
    Ok(())
}

fn line(data: &str, format: Format) -> Result<String, serde_json::Error> {
    match format {
        // Remove only line breaks, so that fields unknown to this version are preserved.
        Format::Json => {
            serde_json::from_str::<IgnoredAny>(data)?;
            Ok(data.replace(['\r', '\n'], " "))
        }
        Format::Table => Ok(event_line(&serde_json::from_str(data)?)),
    }
}

fn event_line(event: &EventView) -> String {
    let mut line = format!("{}  {:<6}  {:<20}", utc(event.at_ms), event.node_id, event.kind);
    let fields = [("container", &event.container_id), ("action", &event.action), ("peer", &event.peer)];
    for (name, value) in fields {
        if let Some(value) = value {
            line.push_str(&format!("  {name}={value}"));
        }
    }
    if let Some(detail) = &event.detail {
        line.push_str(&format!("  {detail}"));
    }
    visible(line.trim_end())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::commands::client::test_server::{Reply, TestServer};

    /// An event stream with valid events, malformed data and an event from a newer version.
    fn events() -> &'static str {
        let warm = EventView {
            at_ms: 1_735_689_600_000,
            node_id: "n1".to_owned(),
            kind: "container_warm".to_owned(),
            container_id: Some("n1-7-1".to_owned()),
            action: Some("guest/hello".to_owned()),
            peer: None,
            detail: Some("cold start took 12 ms".to_owned()),
        };
        let veto = EventView {
            at_ms: 1_735_689_600_250,
            kind: "veto_received".to_owned(),
            container_id: Some("n1-7-1".to_owned()),
            action: None,
            peer: Some("n2".to_owned()),
            detail: Some("n1-7-1-r1 for 12000 ms".to_owned()),
            ..warm.clone()
        };
        let [warm, veto] = [warm, veto].map(|event| serde_json::to_string(&event).unwrap());
        let newer = veto.replace('}', ",\"new\":1}");
        format!(": keep-alive\n\ndata: {warm}\n\ndata: nonsense\n\ndata: {newer}\n\n").leak()
    }

    async fn watch(
        reply: Reply,
        format: Format,
        count: Option<u64>,
        interrupted: impl Future<Output = ()>,
    ) -> (Exit, String, String) {
        let server = TestServer::start(move |_, _| reply.clone()).await;
        let events = server.client(Duration::from_secs(20)).events("/mesh/v1/events").await.unwrap();
        let (mut answers, mut remarks) = (Vec::new(), Vec::new());
        let mut output = Output::new(format, &mut answers, &mut remarks);
        let exit = follow(events, count, interrupted, &mut output).await.unwrap();
        (exit, String::from_utf8(answers).unwrap(), String::from_utf8(remarks).unwrap())
    }

    #[tokio::test]
    async fn each_event_is_a_line_and_a_strange_one_is_left_out() {
        let (exit, answers, remarks) =
            watch(Reply::Events(vec![events()]), Format::Table, None, std::future::pending()).await;
        insta::assert_snapshot!(answers, @r"
        2025-01-01T00:00:00.000Z  n1      container_warm        container=n1-7-1  action=guest/hello  cold start took 12 ms
        2025-01-01T00:00:00.250Z  n1      veto_received         container=n1-7-1  peer=n2  n1-7-1-r1 for 12000 ms
        ");
        assert_eq!(exit, Exit::Unavailable);
        assert!(remarks.contains("nonsense") && remarks.contains("ended the stream"), "{remarks}");
    }

    #[tokio::test]
    async fn as_json_each_event_is_one_line_with_all_its_fields() {
        let (_, answers, _) = watch(Reply::Events(vec![events()]), Format::Json, None, std::future::pending()).await;
        insta::assert_snapshot!(answers, @r#"
        {"at_ms":1735689600000,"node_id":"n1","kind":"container_warm","container_id":"n1-7-1","action":"guest/hello","detail":"cold start took 12 ms"}
        {"at_ms":1735689600250,"node_id":"n1","kind":"veto_received","container_id":"n1-7-1","peer":"n2","detail":"n1-7-1-r1 for 12000 ms","new":1}
        "#);
    }

    #[tokio::test]
    async fn watching_ends_well_after_its_count() {
        let reply = Reply::OpenEvents(vec![events()]);
        let (exit, answers, _) = watch(reply, Format::Table, Some(1), std::future::pending()).await;
        assert_eq!((exit, answers.lines().count()), (Exit::Ok, 1));
    }

    #[tokio::test]
    async fn an_interruption_ends_watching_well_while_nothing_happens() {
        let (exit, answers, remarks) =
            watch(Reply::OpenEvents(Vec::new()), Format::Table, None, std::future::ready(())).await;
        assert_eq!((exit, answers.as_str(), remarks.as_str()), (Exit::Ok, "", ""));
    }
}
