//! `embermesh limits` and `embermesh usage`.

use std::collections::BTreeMap;

use embermesh_host::clock::wall_ms;
use embermesh_node::config::ByteSize;
use embermesh_types::json::Json;
use embermesh_types::tenant_api::{CUSTOM, DOMAINS, LimitsBody, LimitsInUse, LimitsSet, PORTS, REQUIRE, Usage, Used};
use hyper::Method;

use super::{CommandError, Exit, Parts};
use crate::commands::cli::limits::{LimitsCommand, OPTIONS, Unit, UsageArgs};
use crate::commands::client::{Answer, Client, encoded};
use crate::commands::output::{Output, human_bytes, human_mb, human_ms, table, utc};

pub(super) async fn run(
    client: &Client,
    command: LimitsCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let namespace = match command {
        LimitsCommand::Set { namespace, numbers, require, domains, ports, custom } => {
            let numbers = numbers.0.into_iter().map(|(limit, most)| (limit.name().to_owned(), most));
            let numbers = numbers.chain(custom.into_iter().map(|(name, most)| (format!("{CUSTOM}{name}"), most)));
            let mut limits: BTreeMap<_, _> = numbers.map(|(name, most)| (name, most.as_ref().map(Json::of))).collect();
            for (name, list) in [(REQUIRE, require), (DOMAINS, domains), (PORTS, ports)]
                .into_iter()
                .filter(|(_, list)| !list.is_empty())
            {
                limits.insert(name.to_owned(), Option::<Vec<_>>::from_iter(list).as_ref().map(Json::of));
            }
            if limits.is_empty() {
                return Err(CommandError::Usage(
                    "nothing to set: give a limit, see `embermesh limits set --help`".to_owned(),
                ));
            }
            let set: LimitsSet =
                change(client, Method::POST, &namespace, LimitsBody { limits }, output).await?.parse()?;
            set.warnings.iter().for_each(|warning| output.remark(&format!("warning: {warning}")));
            namespace
        }
        LimitsCommand::Clear { namespace } => {
            let left = change(client, Method::PUT, &namespace, LimitsBody::default(), output).await?;
            for name in left.parse::<LimitsBody>()?.limits.keys() {
                output.remark(&format!(
                    "note: its {name} stay; `embermesh limits set {namespace} --{name} none` removes them"
                ));
            }
            namespace
        }
        LimitsCommand::Show { namespace } => namespace,
        LimitsCommand::List => return list(client, output).await,
    };
    let answer = client.get(&format!("{}/use", path(&namespace))).await?;
    let shown: LimitsInUse = answer.parse()?;
    output.answer(&answer.body, || {
        format!("namespace {}, counted at {}\n{}", shown.namespace, shown.home, use_table(&shown))
    })?;
    shown.warnings.iter().for_each(|warning| output.remark(&format!("warning: {warning}")));
    Ok(Exit::Ok)
}

pub(super) async fn usage(client: &Client, args: &UsageArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let since_ms = args.since.map_or(0, |since| wall_ms().saturating_sub(since.as_millis() as u64));
    let answer = client.get(&format!("/mesh/v1/usage?since={since_ms}")).await?;
    let usage: Usage = answer.parse()?;
    output.answer(&answer.body, || usage_tables(&usage))?;
    if !usage.unreachable.is_empty() {
        let nodes = usage.unreachable.join(", ");
        output.remark(&format!("warning: the figures of {nodes} are missing: a node is down"));
    }
    Ok(Exit::Ok)
}

pub(super) fn path(namespace: &str) -> String {
    format!("/mesh/v1/limits/{}", encoded(namespace))
}

async fn change(
    client: &Client,
    method: Method,
    namespace: &str,
    body: LimitsBody,
    output: &mut Output<'_>,
) -> Result<Answer, CommandError> {
    let before: Parts = client.get(&path(namespace)).await?.parse()?;
    let answer = client.send(method, &path(namespace), Some(&body), client.deadline()).await?.ok()?;
    before.tell_removed(&answer.parse()?, &format!("namespace {namespace}"), output);
    Ok(answer)
}

async fn list(client: &Client, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = client.get("/mesh/v1/limits").await?;
    let rows = answer.parse::<BTreeMap<String, LimitsBody>>()?.into_iter().map(|(namespace, body)| {
        let set = body.limits.iter().filter_map(|(name, most)| Some(format!("{name}={}", most.as_ref()?)));
        vec![namespace, set.collect::<Vec<_>>().join(" ")]
    });
    output.answer(&answer.body, || table(&["NAMESPACE", "LIMITS"], rows))?;
    Ok(Exit::Ok)
}

fn use_table(shown: &LimitsInUse) -> String {
    let known = OPTIONS.iter().map(|(limit, option, unit, _)| {
        let most = shown.limits.get(limit.name()).and_then(|most| most.as_ref()?.read());
        let [used, most] = [shown.used.get(limit.name()).copied(), most].map(|amount| match (amount, unit) {
            (None, _) => "-".to_owned(),
            (Some(count), Unit::Count) => count.to_string(),
            (Some(mb), Unit::Megabytes) => human_mb(mb),
            (Some(bytes @ 1..), Unit::Bytes) if bytes.is_multiple_of(1024) => ByteSize(bytes).to_string(),
            (Some(bytes), Unit::Bytes) => human_bytes(bytes),
            (Some(ms), Unit::Milliseconds) => human_ms(ms),
        });
        vec![(*option).to_owned(), used, most]
    });
    let others = shown.limits.iter().filter(|(name, _)| OPTIONS.iter().all(|(limit, ..)| limit.name() != *name));
    let others = others.filter_map(|(name, most)| Some(vec![name.clone(), "-".to_owned(), most.as_ref()?.to_string()]));
    table(&["LIMIT", "USED", "ALLOWED"], known.chain(others))
}

fn usage_tables(usage: &Usage) -> String {
    let mut rows = Vec::new();
    for (namespace, total) in &usage.namespaces {
        let actions = usage.actions.get(namespace).into_iter().flatten().map(|(action, used)| (action.as_str(), used));
        for (action, Used { calls, running_mb_s, warm_mb_s }) in [("(all)", total)].into_iter().chain(actions) {
            rows.push(vec![
                namespace.clone(),
                action.to_owned(),
                calls.to_string(),
                format!("{running_mb_s:.1}"),
                format!("{warm_mb_s:.1}"),
            ]);
        }
    }
    let mut text = format!(
        "since {}\n{}",
        utc(usage.since_ms),
        table(&["NAMESPACE", "ACTION", "CALLS", "MB·S RUNNING", "MB·S WARM"], rows)
    );
    let mut pairs = BTreeMap::<_, [Used; 2]>::new();
    for (side, by_node) in [&usage.lent, &usage.borrowed].into_iter().enumerate() {
        for (node, by_peer) in by_node {
            by_peer.iter().for_each(|(peer, used)| pairs.entry([node, peer]).or_default()[side] = *used);
        }
    }
    if !pairs.is_empty() {
        let cells = |used: Used| [used.calls.to_string(), format!("{:.1}", used.running_mb_s)];
        let rows = pairs
            .into_iter()
            .map(|(names, [lent, borrowed])| [names.map(String::clone), cells(lent), cells(borrowed)].concat());
        text += &format!(
            "\n\n{}",
            table(&["NODE", "PEER", "CALLS LENT", "MB·S LENT", "CALLS BORROWED", "MB·S BORROWED"], rows)
        );
    }
    text
}
