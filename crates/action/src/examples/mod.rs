//! Actions that ship with Embermesh, to try it and to test it: what the `builtin` runtime serves.
//!
//! `/init`'s `main` picks one ([`names`]); `echo` when it is empty. Each answers with proof of where it ran:
//!
//! | field | meaning |
//! | --- | --- |
//! | `container`, `node` | the container's id and its owner's, as the agent told them |
//! | `pid` | the serving process, as the host numbers it |
//! | `running`, `peak` | runs in progress in this container at that moment, this one included; the most so far |
//! | `activation_id` | as it came with `/run` |
//! | `started_at_us` | when the container's process started, Unix microseconds |
//!
//! Each action takes `log`: a text to log, or a number of lines to write. `sleep` takes `ms` and `until`. With `until`,
//! it returns as soon as that many runs sleep at once, and `ms` is the timeout. `note` takes `ms` and a `file`, to
//! which it appends its start and end times.

mod fail;
mod note;

use std::collections::BTreeMap;
use std::fmt::NumBuffer;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use tokio::sync::watch;

use crate::Context;
use crate::context::since_epoch;
use crate::contract::{CONTAINER_VARIABLE, NODE_VARIABLE};
use crate::sdk::{ActionError, Handler, Outcome};
use crate::server::Task;

/// Lines that one run writes at most when `log` is a number.
const MAX_LOG_LINES: u64 = 100_000;

/// Every built-in action, by the name that `main` gives.
pub fn names() -> &'static [&'static str] {
    &["echo", "sleep", "cpu", "note", "fail", "fail-init", "hang-init"]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Example {
    Echo,
    Sleep,
    Cpu,
    Note,
    Fail,
}

/// The built-in actions. `/init` selects one for the container's lifetime.
#[derive(Debug)]
pub(crate) struct Examples {
    place: Place,
    chosen: OnceLock<Example>,
    held: OnceLock<Vec<u64>>,
    bedroom: Bedroom,
}

/// One MB of xorshift, so many times over: a swap compresses each page by itself.
fn noise(mb: u16) -> Vec<u64> {
    let next = |x: &u64| {
        let x = x ^ (x << 13);
        let x = x ^ (x >> 7);
        Some(x ^ (x << 17))
    };
    Vec::from_iter(std::iter::successors(Some(0x9e37_79b9_7f4a_7c15), next).take(1 << 17)).repeat(mb.into())
}

/// Counts the sleeping runs in this process.
#[derive(Debug, Default)]
struct Bedroom {
    asleep: AtomicU32,
    /// The peak of `asleep` since it was last zero.
    most: watch::Sender<u32>,
}

/// Where this process is: the beginning of every answer's JSON.
#[derive(Debug)]
struct Place(String);

impl Examples {
    /// Call this at process start: every response reports the time of this call.
    pub(crate) fn new() -> Self {
        let place = json!({
            "container": std::env::var(CONTAINER_VARIABLE).unwrap_or_default(),
            "node": std::env::var(NODE_VARIABLE).unwrap_or_default(),
            "pid": host_pid(),
            "started_at_us": now_us(),
        });
        let place = Place(place.to_string().trim_end_matches('}').to_owned());
        Self { place, chosen: OnceLock::new(), held: OnceLock::new(), bedroom: Bedroom::default() }
    }
}

impl Bedroom {
    /// Sleeps for `time`, or until the number of runs sleeping at once has reached `until`.
    async fn sleep(&self, time: Duration, until: Option<u32>) {
        let asleep = self.asleep.fetch_add(1, Ordering::Relaxed) + 1;
        // Without a sleeper that waits for others, the channel is left alone.
        let most = until.map(|until| (until, self.most.subscribe()));
        if self.most.receiver_count() > 0 {
            self.most.send_if_modified(|most| std::mem::replace(most, asleep.max(*most)) < asleep);
        }
        match most {
            Some((until, mut most)) => {
                drop(Box::pin(tokio::time::timeout(time, most.wait_for(|most| *most >= until))).await);
            }
            None => tokio::time::sleep(time).await,
        }
        if self.asleep.fetch_sub(1, Ordering::Relaxed) == 1 {
            // The next sleepers wait for one another anew.
            self.most.send_if_modified(|most| std::mem::take(most) > 0);
        }
    }
}

impl Handler for Examples {
    fn init<'a>(&'a self, main: &'a str, env: &'a BTreeMap<String, String>) -> Task<'a, Result<(), String>> {
        Box::pin(async move {
            // The init parameter `init` can make any example fail to start, so that an update can break an action.
            let told = env.get("init").map(String::as_str);
            let name = told.filter(|told| matches!(*told, "fail-init" | "hang-init")).unwrap_or(main);
            let example = match name {
                "" | "main" | "echo" => Example::Echo,
                "sleep" => Example::Sleep,
                "cpu" => Example::Cpu,
                "note" => Example::Note,
                "fail" => Example::Fail,
                "fail-init" => return Err("told to fail at initialisation".to_owned()),
                "hang-init" => std::future::pending().await,
                unknown => {
                    return Err(format!("there is no built-in action {unknown:?}; there are {}", names().join(", ")));
                }
            };
            // The init parameter `load_ms` makes any example slow to start.
            if let Some(ms) = env.get("load_ms") {
                let ms = ms.parse().map_err(|_| format!("load_ms is {ms:?}; give a number of milliseconds"))?;
                tokio::time::sleep(Duration::from_millis(ms)).await;
            }
            // `hold_mb` makes it large, with memory that does not compress.
            if let Some(mb) = env.get("hold_mb") {
                let mb: u16 = mb.parse().map_err(|_| format!("hold_mb is {mb:?}; give a number of MB"))?;
                self.held.get_or_init(|| noise(mb));
            }
            self.chosen.get_or_init(|| example);
            Ok(())
        })
    }

    async fn call(&self, context: &Context, written: &str) -> Result<Outcome, ActionError> {
        // Parameters that a `Value` can't represent can still be echoed.
        let params: Value = serde_json::from_str(written).unwrap_or_default();
        write_log(context, &params);
        let answer = |members: &[(&str, &str)]| Ok(Outcome::Raw(self.place.answer(context, members).into()));
        match self.chosen.get().copied().unwrap_or(Example::Echo) {
            Example::Echo => answer(&[("echo", written)]),
            Example::Sleep => {
                let ms = number(&params, "ms", 0);
                let until = Some(number(&params, "until", 0)).filter(|until| *until > 0);
                let until = until.map(|until| u32::try_from(until).unwrap_or(u32::MAX));
                // `take_mb` makes the container grow for the time of this run.
                let _taken = std::hint::black_box(vec![
                    1_u8;
                    (number(&params, "take_mb", 0).min(u16::MAX.into()) as usize)
                        << 20
                ]);
                self.bedroom.sleep(Duration::from_millis(ms), until).await;
                answer(&[("slept_ms", ms.format_into(&mut NumBuffer::new()))])
            }
            Example::Cpu => {
                let ms = number(&params, "ms", 10);
                // Off the server's thread, which has other runs to serve.
                let rounds = tokio::task::spawn_blocking(move || burn(Duration::from_millis(ms))).await?;
                answer(&[("busy_ms", &ms.to_string()), ("rounds", &rounds.to_string())])
            }
            Example::Note => Box::pin(note::note(&self.place, context, &params)).await,
            Example::Fail => Box::pin(fail::fail(&params, proof(&self.place, context))).await,
        }
    }
}

impl Place {
    /// A JSON object with the proof of where the run took place, and further members whose values are JSON.
    fn answer(&self, context: &Context, members: &[(&str, &str)]) -> Vec<u8> {
        let mut json = Vec::with_capacity(self.0.len() + 128);
        json.extend_from_slice(self.0.as_bytes());
        json.extend_from_slice(br#","activation_id":"#);
        // Writing a text into memory can't fail.
        serde_json::to_writer(&mut json, context.activation_id()).ok();
        let (mut peak, mut running) = (NumBuffer::new(), NumBuffer::new());
        let counts =
            [("peak", context.peak().format_into(&mut peak)), ("running", context.running().format_into(&mut running))];
        for (name, value) in counts.iter().chain(members) {
            [",\"", name, "\":", value].iter().for_each(|part| json.extend_from_slice(part.as_bytes()));
        }
        json.push(b'}');
        json
    }
}

/// The proof's fields, for actions that add their own.
fn proof(place: &Place, context: &Context) -> Map<String, Value> {
    serde_json::from_slice(&place.answer(context, &[])).unwrap_or_default()
}

fn write_log(context: &Context, params: &Value) {
    match params.get("log") {
        Some(Value::String(text)) => context.log(text),
        Some(Value::Number(lines)) => {
            for line in 1..=lines.as_u64().unwrap_or(0).min(MAX_LOG_LINES) {
                context.log(format!("line {line}"));
            }
        }
        _ => {}
    }
}

fn number(params: &Value, key: &str, default: u64) -> u64 {
    match params.get(key) {
        // `-p ms 10` arrives as a number, a shell's quoting may make it a text.
        Some(Value::String(text)) => text.parse().unwrap_or(default),
        Some(value) => value.as_u64().unwrap_or(default),
        None => default,
    }
}

fn now_us() -> u64 {
    u64::try_from(since_epoch().as_micros()).unwrap_or(u64::MAX)
}

/// Keeps a core busy for `time` and returns the number of rounds computed.
fn burn(time: Duration) -> u64 {
    const ROUNDS_PER_LOOK: u64 = 1000;
    let end = Instant::now() + time;
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut rounds = 0;
    while Instant::now() < end {
        for _ in 0..ROUNDS_PER_LOOK {
            state = std::hint::black_box(state ^ (state << 7) ^ (state >> 9));
        }
        rounds += ROUNDS_PER_LOOK;
    }
    rounds
}

/// This process's pid outside its PID namespace. The mounted procfs is the host's.
fn host_pid() -> u32 {
    let link = std::fs::read_link("/proc/self").ok();
    link.and_then(|link| link.to_str()?.parse().ok()).unwrap_or_else(std::process::id)
}

#[cfg(test)]
mod tests;
