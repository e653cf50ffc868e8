//! `activation poll`: prints the mesh's activations as they end.
//!
//! The API sorts activations by start time, but a long run may end after runs that started later. So each poll looks
//! back by the maximum run time and prints the activations that it has not seen before.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hyper::StatusCode;
use serde::Deserialize;
use tokio::time::{Instant, sleep, sleep_until};

use super::activation::{Record, list_path, missing, path};
use super::{CommandError, Exit};
use crate::commands::cli::Format;
use crate::commands::cli::action::PollArgs;
use crate::commands::client::{Client, ClientError};
use crate::commands::output::{Output, human_ms, utc, visible};

const PAUSE: Duration = Duration::from_secs(2);
/// Longer than an action may run, by default.
const LONGEST_RUN_MS: u64 = 70 * 60 * 1000;
const PAGE: u32 = 200;
/// The page limit per poll. Activations beyond it are not shown, and a note says so.
const MOST_PAGES: u32 = 10;

pub(super) async fn run(client: &Client, args: &PollArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let ended = async {
        let interrupted = async {
            // Without a handler Ctrl-C ends the process as it does by default.
            if tokio::signal::ctrl_c().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        match args.exit {
            Some(after) => tokio::select! {
                () = interrupted => {}
                () = sleep_until(Instant::now() + after) => {}
            },
            None => interrupted.await,
        }
    };
    follow(client, args, PAUSE, ended, output).await
}

async fn follow(
    client: &Client,
    args: &PollArgs,
    pause: Duration,
    ended: impl Future<Output = ()>,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    tokio::pin!(ended);
    let since_ms = args.since.map(|ago| now_ms().saturating_sub(ago.as_millis() as u64));
    let mut seen = Seen { since_ms, starts: None };
    let mut silent = None;
    loop {
        let look = async {
            let listed = seen.look(client, args).await?;
            if listed.silent != silent {
                output.remark(&listed.silent.as_deref().map_or_else(|| "all nodes answer again".to_owned(), missing));
                silent = listed.silent;
            }
            if let Some(start) = listed.cut_at {
                let (most, start) = (PAGE * MOST_PAGES, utc(start));
                output.remark(&format!(
                    "note: one poll takes {most} activations, so some that began before {start} are left out: narrow it \
                     with --name, or use `embermesh activation list --skip`"
                ));
            }
            for line in listed.new {
                show(client, args, &line, output).await?;
            }
            Ok::<_, CommandError>(())
        };
        let looked = tokio::select! {
            () = &mut ended => return Ok(Exit::Ok),
            looked = look => looked,
        };
        match looked {
            Ok(()) => {}
            // Retry: the node may recover, or the next request may reach another node.
            Err(CommandError::Client(error)) if seen.starts.is_some() => {
                output.remark(&format!("{error}; retrying"));
            }
            Err(error) => return Err(error),
        }
        tokio::select! {
            () = &mut ended => return Ok(Exit::Ok),
            () = sleep(pause) => {}
        }
    }
}

/// The activations that earlier polls listed.
struct Seen {
    /// Activations that ended before this time are not shown.
    since_ms: Option<u64>,
    /// Start times by activation id. `None` before the first poll.
    starts: Option<BTreeMap<String, u64>>,
}

struct Listed {
    /// The oldest first.
    new: Vec<Line>,
    silent: Option<String>,
    /// The start of the oldest activation, if older ones that are due may have been left out.
    cut_at: Option<u64>,
}

#[derive(Debug, Deserialize)]
struct Line {
    #[serde(rename = "activationId")]
    id: String,
    start: u64,
    #[serde(default)]
    end: u64,
}

impl Seen {
    async fn look(&mut self, client: &Client, args: &PollArgs) -> Result<Listed, ClientError> {
        let list = |limit, skip| list_path(&args.place, args.name.as_ref(), limit, skip);
        let newest: Vec<Line> = client.get(&list(1, 0)).await?.parse()?;
        let is_first = self.starts.is_none();
        let newest_ms = newest.first().map_or(0, |line| line.start);
        let from =
            self.since_ms.filter(|_| is_first).unwrap_or(newest_ms).min(newest_ms).saturating_sub(LONGEST_RUN_MS);
        let (mut lines, mut silent) = (Vec::new(), None);
        for page in 0..MOST_PAGES {
            let answer = client.get(&format!("{}&since={from}", list(PAGE, page * PAGE))).await?;
            let listed: Vec<Line> = answer.parse()?;
            let is_last = listed.len() < PAGE as usize;
            lines.extend(listed);
            silent = answer.unanswered.or(silent);
            if is_last {
                break;
            }
        }
        let last_of_full = lines.get((PAGE * MOST_PAGES) as usize - 1).map(|line| line.id.clone());
        let starts = self.starts.get_or_insert_default();
        starts.retain(|_, start| *start >= from);
        lines.retain(|line| starts.insert(line.id.clone(), line.start).is_none());
        if is_first {
            lines.retain(|line| self.since_ms.is_some_and(|since| line.end >= since));
        }
        let cut_at = lines.last().filter(|line| Some(&line.id) == last_of_full.as_ref()).map(|line| line.start);
        lines.reverse();
        Ok(Listed { new: lines, silent, cut_at })
    }
}

/// Prints an activation's summary line and logs.
async fn show(client: &Client, args: &PollArgs, line: &Line, output: &mut Output<'_>) -> Result<(), CommandError> {
    let named = args.name.as_ref().map(|name| name.namespace.as_str()).filter(|namespace| *namespace != "_");
    let answer = match client.get(&path(named.unwrap_or(&args.place.namespace), &line.id)).await {
        Ok(answer) => answer,
        Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => {
            output.remark(&format!("the record of activation {} can't be fetched: {error}", line.id));
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    if output.format == Format::Json {
        output.line(&String::from_utf8_lossy(&answer.body).replace(['\r', '\n'], " "))?;
        return Ok(());
    }
    let record: Record = answer.parse()?;
    let took = record.duration.map_or_else(|| "-".to_owned(), human_ms);
    let about =
        format!("{}  {}  {}  {}  {took}", utc(line.end), record.activation_id, record.name, record.response.status);
    output.line(&visible(&about))?;
    output.answer_lines(b"", &record.logs)?;
    Ok(())
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use clap::Parser;
    use serde_json::{Value, json};

    use super::*;
    use crate::commands::cli::{ActivationCommand, Cli, Command, OperatorCommand};
    use crate::commands::client::test_server::{Reply, TestServer};

    const BEGAN: u64 = 1_735_689_600_000;

    fn id(number: u64) -> String {
        format!("{number:032x}")
    }

    fn record(number: u64, start: u64, end: u64) -> Value {
        json!({"activationId": id(number), "namespace": "guest", "name": "hello", "version": "0.0.1", "start": start,
            "end": end, "duration": end - start, "logs": [format!("line of {number}")], "annotations": [],
            "response": {"status": "success", "success": true}})
    }

    /// A mock node that first lists two records, and later a third that started before them.
    async fn node() -> TestServer {
        let all =
            [record(1, BEGAN, BEGAN + 5), record(2, BEGAN + 10, BEGAN + 15), record(3, BEGAN - 60_000, BEGAN + 20)];
        TestServer::start(move |line, before| {
            if let Some(record) = all.iter().find(|record| line.ends_with(record["activationId"].as_str().unwrap())) {
                return Reply::Json(200, record.to_string());
            }
            let mut known: Vec<&Value> = all.iter().take(if before < 2 { 2 } else { 3 }).collect();
            known.sort_by_key(|record| std::cmp::Reverse(record["start"].as_u64()));
            known.truncate(if line.contains("limit=1&") { 1 } else { 200 });
            Reply::Json(200, json!(known).to_string())
        })
        .await
    }

    async fn polled(words: &[&str], looks: u64) -> (Exit, String, String) {
        let server = node().await;
        let words = ["embermesh", "activation", "poll"].iter().chain(words);
        let cli = Cli::try_parse_from(words).unwrap();
        let Command::Operator(OperatorCommand::Activation(ActivationCommand::Poll(args))) = cli.command else {
            panic!()
        };
        let (mut answers, mut remarks) = (Vec::new(), Vec::new());
        let mut output = Output::new(cli.target.format, &mut answers, &mut remarks);
        let client = server.client(Duration::from_secs(20));
        let ended = async {
            while (server.received().iter().filter(|request| request.line.contains("limit=200")).count() as u64) < looks
            {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let exit = follow(&client, &args, Duration::from_millis(1), ended, &mut output).await.unwrap();
        (exit, String::from_utf8(answers).unwrap(), String::from_utf8(remarks).unwrap())
    }

    #[tokio::test]
    async fn what_ends_from_now_on_is_shown_once_though_it_began_earlier_than_others() {
        let (exit, answers, remarks) = polled(&[], 5).await;
        insta::assert_snapshot!(answers, @r"
        2025-01-01T00:00:00.020Z  00000000000000000000000000000003  hello  success  1m
        line of 3
        ");
        assert_eq!((exit, remarks.as_str()), (Exit::Ok, ""));
    }

    #[tokio::test]
    async fn a_poll_reaches_as_far_back_as_it_is_asked_and_knows_where_it_was_cut() {
        let server = TestServer::start(|_, before| {
            let page = (0..200).map(|n| record(200 * before as u64 + n, BEGAN, BEGAN));
            Reply::Json(200, Value::from_iter(page).to_string())
        })
        .await;
        let place = crate::commands::cli::action::NamespaceArgs { namespace: "_".to_owned() };
        let args = PollArgs { name: None, since: None, exit: None, place };
        let mut seen = Seen { since_ms: Some(LONGEST_RUN_MS + 7), starts: None };
        let listed = seen.look(&server.client(Duration::from_secs(20)), &args).await.unwrap();
        assert_eq!((listed.new.len(), listed.cut_at), (2_000, Some(BEGAN)));
        assert!(server.received()[1].line.ends_with("&since=7"));
    }

    #[tokio::test]
    async fn what_ended_before_is_shown_first_if_it_is_asked_for() {
        let (_, answers, _) = polled(&["--since", "200000h", "-o", "json"], 5).await;
        let shown: Vec<Value> = answers.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let ids: Vec<_> = shown.iter().map(|record| record["activationId"].as_str().unwrap()).collect();
        assert_eq!(ids, [id(1), id(2), id(3)]);
    }
}
