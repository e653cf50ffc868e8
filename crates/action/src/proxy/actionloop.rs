//! ActionLoop executables: one JSON object a line on stdin, one JSON object a line on fd 3, one at a time.
//!
//! `__OW_WAIT_FOR_ACK` is set, so an executable that supports it writes `{"ok":true}` on fd 3 when it is ready. Others
//! may stay silent. A first line that is exactly this object counts as the acknowledgement, however late it comes, so
//! the first result must differ from it. The executable is killed when an unsolicited line is detected, because later
//! responses could be matched to the wrong run.

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use serde_json::value::RawValue;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::Mutex;

use super::child::Child;
use super::line_buffer::{Line, LineBuffer};
use super::output::Output;
use super::pump::read_now;
use super::{CHANNEL_FD, Host, code, diagnose, not_connected};
use crate::contract::{InitRequest, max_result_bytes};
use crate::gate;
use crate::sdk::too_large;
use crate::server::{Answer, Call, Initialised, Target, Task};

/// How long an executable has to fail or to say that it is ready, before it is taken as ready.
const START_PATIENCE: Duration = Duration::from_millis(50);
const DOUBTED_PATIENCE: Duration = Duration::from_secs(1);
const CHUNK_BYTES: usize = 16 * 1024;
/// Bytes of a line that an error message shows.
const SHOWN_BYTES: usize = 200;

#[derive(Debug)]
pub(super) struct ActionLoop {
    host: Host,
    process: OnceLock<Process>,
}

#[derive(Debug)]
struct Process {
    child: Child,
    output: Output,
    talk: Mutex<Talk>,
}

/// The request and response pipes. Their lock gives exclusive use of the executable.
#[derive(Debug)]
struct Talk {
    /// Runs so far.
    runs: u64,
    requests: pipe::Sender,
    answers: Answers,
}

impl ActionLoop {
    pub(super) fn new(host: Host) -> Self {
        Self { host, process: OnceLock::new() }
    }

    async fn start(&self, init: &InitRequest<'_>) -> Result<Initialised, String> {
        let path = self.host.options.workdir.join("exec");
        code::write_executable(init, &path)?;
        let mut command = self.host.command(&path);
        command.envs(init.env()).env("__OW_WAIT_FOR_ACK", "true");
        let process = self.spawn(command).await?;
        process.await_readiness(diagnose::why_not_started(&path)).await?;
        process.output.ready();
        self.host.end_with(process.child.clone());
        self.process.get_or_init(|| process);
        Ok(Initialised::default())
    }

    async fn spawn(&self, mut command: Command) -> Result<Process, String> {
        let (stdin, requests) = io::pipe().map_err(not_connected)?;
        let (answers, answer_fd) = io::pipe().map_err(not_connected)?;
        command.stdin(stdin);
        let (child, output) = self.host.spawn_with_channel(command, answer_fd.into()).await?;
        Ok(Process {
            child,
            output,
            talk: Mutex::new(Talk {
                runs: 0,
                requests: pipe::Sender::from_owned_fd(OwnedFd::from(requests)).map_err(not_connected)?,
                answers: Answers::new(OwnedFd::from(answers)).map_err(not_connected)?,
            }),
        })
    }

    async fn answer(&self, process: &Process, call: &Call<'_>) -> Answer {
        let mut talk = process.talk.lock().await;
        if let Some(unasked) = talk.answers.unasked() {
            process.child.kill();
            let reason = format!("it wrote on fd {CHANNEL_FD} without being asked: {unasked}");
            self.host.ended(&reason);
            return Answer::error(502, gate::ended(&reason));
        }
        talk.runs += 1;
        let run = talk.runs;
        process.output.begin(run, &call.log);
        let mut request = Vec::with_capacity(call.body.len() + 1);
        request.extend(call.body.iter().map(one_line));
        request.push(b'\n');
        let Talk { requests, answers, .. } = &mut *talk;
        let exchange = async {
            // A failed write is detected as the process's exit.
            let _ = requests.write_all(&request).await;
            answers.next().await
        };
        let line = tokio::select! {
            biased;
            line = exchange => line,
            // The process may have responded before it exited.
            _ = process.child.ended() => None,
        };
        let line = line.or_else(|| answers.waiting());
        let answer = match line {
            Some(Line::Text(line)) => judged(line),
            Some(Line::TooLong(bytes)) => too_large(bytes),
            None => {
                process.child.kill();
                let how = process.child.ended().await;
                self.host.ended(&how);
                Answer::error(502, gate::ended(&process.output.explained(&how, Some(run))))
            }
        };
        process.output.end(run);
        answer
    }
}

impl Target for ActionLoop {
    fn init<'a>(&'a self, init: &'a InitRequest<'a>) -> Task<'a, Result<Initialised, String>> {
        Box::pin(self.start(init))
    }

    fn run<'a>(&'a self, call: Call<'a>) -> Task<'a, Answer> {
        Box::pin(async move {
            let answer = match self.process.get() {
                Some(process) => self.answer(process, &call).await,
                None => Answer::error(502, "the action is not initialised: send /init first"),
            };
            answer.with_lines(call.log.close())
        })
    }
}

impl Process {
    /// Waits for the acknowledgement or an early exit. Waits longer if `doubt` gives a reason to expect a failure.
    async fn await_readiness(&self, doubt: Option<String>) -> Result<(), String> {
        let patience = if doubt.is_some() { DOUBTED_PATIENCE } else { START_PATIENCE };
        let mut talk = self.talk.lock().await;
        let first = tokio::select! {
            biased;
            how = self.child.ended() => Err(how),
            first = tokio::time::timeout(patience, talk.answers.first()) => Ok(first),
        };
        match first {
            // Silent or ready.
            Ok(Err(_) | Ok(Some(None))) => Ok(()),
            Ok(Ok(Some(Some(line)))) => {
                self.child.kill();
                Err(format!("the executable wrote on fd {CHANNEL_FD} before it was asked: {}", shown(&line)))
            }
            Ok(Ok(None)) => {
                self.child.kill();
                Err(self.ended_at_start(&self.child.ended().await, doubt))
            }
            Err(how) => Err(self.ended_at_start(&how, doubt)),
        }
    }

    fn ended_at_start(&self, how: &str, doubt: Option<String>) -> String {
        if let Some(why) = doubt {
            return format!("the code can't be started: {why}");
        }
        let how = self.output.explained(how, None);
        format!("the executable ended, or closed fd {CHANNEL_FD}, at its start (does it speak ActionLoop?): {how}")
    }
}

/// fd 3, as lines.
#[derive(Debug)]
struct Answers {
    pipe: pipe::Receiver,
    buffer: LineBuffer,
    /// Whether the first line was seen, after which none is an acknowledgement.
    begun: bool,
    chunk: Box<[u8]>,
}

impl Answers {
    fn new(fd: OwnedFd) -> io::Result<Self> {
        let chunk = vec![0; CHUNK_BYTES].into_boxed_slice();
        let pipe = pipe::Receiver::from_owned_fd(fd)?;
        Ok(Self { pipe, buffer: LineBuffer::new(max_result_bytes()), begun: false, chunk })
    }

    /// Reads the first line. Returns `Some(None)` for the acknowledgement and `None` at EOF.
    async fn first(&mut self) -> Option<Option<Vec<u8>>> {
        let line = self.line().await?;
        self.begun = true;
        Some(match line {
            Line::Text(line) => (!is_acknowledgement(&line)).then_some(line),
            Line::TooLong(_) => Some(b"(a very long line)".to_vec()),
        })
    }

    /// The next answer; `None` when there will be none.
    async fn next(&mut self) -> Option<Line> {
        loop {
            let line = self.line().await?;
            if let Some(line) = self.accept(line) {
                return Some(line);
            }
        }
    }

    /// Returns a response that is available without waiting.
    fn waiting(&mut self) -> Option<Line> {
        loop {
            let line = match self.buffer.next() {
                Some(line) => line,
                None if self.read_now().is_ok_and(|bytes| bytes > 0) => continue,
                None => return None,
            };
            if let Some(line) = self.accept(line) {
                return Some(line);
            }
        }
    }

    /// What was written since the last answer, apart from an acknowledgement.
    fn unasked(&mut self) -> Option<String> {
        self.waiting().map(|line| match line {
            Line::Text(line) => shown(&line),
            Line::TooLong(bytes) => format!("(a line of {bytes} bytes)"),
        })
    }

    fn accept(&mut self, line: Line) -> Option<Line> {
        let first = !std::mem::replace(&mut self.begun, true);
        match line {
            Line::Text(line) if first && is_acknowledgement(&line) => None,
            line => Some(line),
        }
    }

    async fn line(&mut self) -> Option<Line> {
        loop {
            if let Some(line) = self.buffer.next() {
                return Some(line);
            }
            self.pipe.readable().await.ok()?;
            match self.pipe.try_read(&mut self.chunk) {
                Ok(0) => return None,
                Ok(bytes) => self.buffer.push(&self.chunk[..bytes]),
                Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(_) => return None,
            }
        }
    }

    fn read_now(&mut self) -> io::Result<usize> {
        let bytes = read_now(&self.pipe, &mut self.chunk)?;
        self.buffer.push(&self.chunk[..bytes]);
        Ok(bytes)
    }
}

/// Replaces a line break with a space. This is safe because JSON strings contain no raw line breaks.
pub(super) fn one_line(byte: &u8) -> u8 {
    if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte }
}

fn judged(line: Vec<u8>) -> Answer {
    let is_container = matches!(line.trim_ascii_start().first(), Some(b'{' | b'['));
    match serde_json::from_slice::<&RawValue>(&line) {
        Ok(_) if is_container => Answer::new(200, line),
        _ => Answer::error(502, format!("the action's answer is not a JSON object or array: {}", shown(&line))),
    }
}

fn is_acknowledgement(line: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(line).is_ok_and(|value| value == serde_json::json!({ "ok": true }))
}

fn shown(line: &[u8]) -> String {
    let cut = if line.len() > SHOWN_BYTES { "…" } else { "" };
    format!("{}{cut}", String::from_utf8_lossy(&line[..line.len().min(SHOWN_BYTES)]))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write;

    use super::*;

    fn answers() -> (Answers, io::PipeWriter) {
        let (reader, writer) = io::pipe().unwrap();
        (Answers::new(OwnedFd::from(reader)).unwrap(), writer)
    }

    #[tokio::test]
    async fn only_the_first_line_is_an_acknowledgement_however_late() {
        let (mut answers, mut writer) = answers();
        writer.write_all(b"{ \"ok\" : true }\n{\"a\":1}\n{\"ok\":true}\n").unwrap();
        assert_eq!(answers.next().await, Some(Line::Text(b"{\"a\":1}".to_vec())));
        assert_eq!(answers.next().await, Some(Line::Text(b"{\"ok\":true}".to_vec())));
        drop(writer);
        assert_eq!(answers.next().await, None);
    }

    #[tokio::test]
    async fn a_first_line_with_more_than_the_acknowledgement_is_an_answer() {
        let (mut answers, mut writer) = answers();
        writer.write_all(b"{\"ok\":true,\"n\":1}\n").unwrap();
        assert!(answers.next().await.is_some());
    }

    #[tokio::test]
    async fn a_line_that_nobody_asked_for_is_noticed_and_a_late_acknowledgement_is_not_one() {
        let (mut answers, mut writer) = answers();
        writer.write_all(b"{\"ok\":true}\n").unwrap();
        assert_eq!(answers.unasked(), None);
        writer.write_all(b"{\"n\":2}\n").unwrap();
        assert_eq!(answers.unasked().as_deref(), Some("{\"n\":2}"));
    }

    #[test]
    fn what_is_not_an_object_or_array_is_a_502_that_shows_it() {
        assert_eq!(judged(b" {\"a\":1}".to_vec()).status, 200);
        assert_eq!(judged(b"[]".to_vec()).status, 200);
        for line in [&b"7"[..], b"{\"a\":", b"", b"hello"] {
            let answer = judged(line.to_vec());
            assert_eq!(answer.status, 502);
            assert!(String::from_utf8_lossy(&answer.body).contains("JSON object or array"));
        }
    }
}
