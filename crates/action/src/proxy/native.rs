//! Executables made with the SDK: they serve the contract themselves, on a socket beside the proxy's.
//!
//! `/init` goes through the proxy, which answers with that socket; from then on the engine talks to it directly.
//! A `/run` that comes to the proxy all the same is passed on.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use embermesh_http::{Headers, client};
use serde_json::json;
use tokio::net::UnixStream;

use super::child::Child;
use super::environment::{self, Variables};
use super::{Host, code, diagnose, init_patience, reason_in, timeout_unless_frozen};
use crate::contract::{
    CONCURRENCY_VARIABLE, EPOCH_HEADER, InitRequest, LOG_LINES_HEADER, NOT_BEGUN_HEADER, SOCKET_VARIABLE,
    WATCH_STDIN_VARIABLE, max_result_bytes,
};
use crate::gate;
use crate::sdk::too_large;
use crate::server::{Answer, Call, Initialised, Target, Task};
use crate::short_name::short_name;

const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LAST_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Native {
    host: Host,
    process: OnceLock<Process>,
}

#[derive(Debug)]
struct Process {
    child: Child,
    socket: PathBuf,
    /// An alias of `socket` that fits into a socket address.
    address: PathBuf,
}

impl Native {
    pub(super) fn new(host: Host) -> Self {
        Self { host, process: OnceLock::new() }
    }

    async fn start(&self, init: &InitRequest<'_>) -> Result<Initialised, String> {
        let path = self.host.options.workdir.join("exec");
        code::write_executable(init, &path)?;
        let env = init.env();
        let patience = init_patience(&env);
        let process = self.spawn(&path, &env).await?;
        // The code is omitted, because it is already running.
        let main = init.main.as_str();
        let body =
            json!({"value": {"name": init.name.as_str(), "main": main, "binary": false, "code": "", "env": env}});
        let started = async {
            let stream = process.first_connection().await.map_err(|e| e.to_string())?;
            let answer =
                post_on(stream, "/init", None, Bytes::from(body.to_string())).await.map_err(|e| e.to_string())?;
            match answer.status {
                200 => Ok(()),
                _ => Err(reason_in(&answer.body).unwrap_or_else(|| "the executable gave no reason".to_owned())),
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = timeout_unless_frozen(patience, started) => outcome.unwrap_or_else(|_| Err(format!(
                "it did not serve on the socket that {SOCKET_VARIABLE} names within {patience:?}: is it made with the SDK?"
            ))),
            how = process.child.ended() => Err(match diagnose::why_not_started(&path) {
                Some(why) => format!("the code can't be started: {why}"),
                None => format!("the executable ended at its start: {how}; its log may say why"),
            }),
        };
        if let Err(reason) = outcome {
            process.child.kill();
            return Err(reason);
        }
        self.host.end_with(process.child.clone());
        let socket = process.socket.to_str().map(str::to_owned);
        self.process.get_or_init(|| process);
        Ok(Initialised { socket })
    }

    async fn spawn(&self, path: &Path, env: &Variables) -> Result<Process, String> {
        let options = &self.host.options;
        let mut socket = options.socket.clone();
        socket.as_mut_os_string().push(".n");
        let address = short_name(&socket, 1).map_err(|e| format!("cannot name its socket: {e}"))?;
        let mut command = self.host.command(path);
        command
            .envs(environment::passable(env))
            .env(SOCKET_VARIABLE, &address)
            .env(CONCURRENCY_VARIABLE, options.concurrency.to_string())
            .env(WATCH_STDIN_VARIABLE, "1")
            // Inherit the agent's pipe, so that the executable also detects the agent's exit.
            .stdin(Stdio::inherit());
        let child = self.host.children.spawn(command).await?;
        Ok(Process { child, socket, address })
    }

    async fn answer(&self, call: &Call<'_>) -> Answer {
        let Some(process) = self.process.get() else {
            return Answer::error(502, "the action is not initialised: send /init first");
        };
        let answer = tokio::select! {
            biased;
            // Forward the caller's epoch: the executable may have been adopted since the proxy checked it.
            answer = post(&process.address, "/run", call.epoch, Bytes::copy_from_slice(call.body)) => answer,
            how = process.child.ended() => Err(io::Error::other(how)),
        };
        match answer {
            Ok(answer) => answer,
            Err(broken) => {
                let end = tokio::time::timeout(LAST_PAUSE, process.child.ended()).await;
                let reason = end.unwrap_or_else(|_| format!("its connection broke: {broken}"));
                call.log.close_uncounted();
                Answer::error(502, gate::ended(&reason))
            }
        }
    }
}

impl Target for Native {
    fn init<'a>(&'a self, init: &'a InitRequest<'a>) -> Task<'a, Result<Initialised, String>> {
        Box::pin(self.start(init))
    }

    fn run<'a>(&'a self, call: Call<'a>) -> Task<'a, Answer> {
        Box::pin(async move { self.answer(&call).await })
    }

    /// Forwards the request to the executable, which has the count of runs. The response names its socket again.
    fn adopt(&self, epoch: u64) -> Task<'_, Option<Answer>> {
        Box::pin(async move {
            let process = self.process.get()?;
            let answer = match post(&process.address, "/adopt", Some(epoch), Bytes::new()).await {
                Ok(answer) => answer,
                Err(broken) => Answer::error(502, format!("the executable does not answer: {broken}")),
            };
            Some(Answer { socket: process.socket.to_str().map(str::to_owned), ..answer })
        })
    }
}

impl Process {
    /// Connects as soon as the executable accepts, which may be after its socket appears. The caller sets the timeout.
    async fn first_connection(&self) -> io::Result<UnixStream> {
        let mut pause = FIRST_PAUSE;
        loop {
            match UnixStream::connect(&self.address).await {
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {}
                connected => return connected,
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LAST_PAUSE);
        }
    }
}

async fn post(socket: &Path, path: &str, epoch: Option<u64>, body: Bytes) -> io::Result<Answer> {
    post_on(UnixStream::connect(socket).await?, path, epoch, body).await
}

async fn post_on(stream: UnixStream, path: &str, epoch: Option<u64>, body: Bytes) -> io::Result<Answer> {
    let mut connection = client::Connection::new(stream);
    let mut headers = Headers::default();
    headers.append("host", "action");
    if let Some(epoch) = epoch {
        headers.append_number(EPOCH_HEADER, epoch);
    }
    // An error has to pass however small results have to be.
    let limit = max_result_bytes().max(1 << 20);
    match connection.post(path, &headers, &body, limit).await {
        Ok(response) => Ok(Answer {
            log_lines: response.headers.text(LOG_LINES_HEADER).and_then(|lines| lines.parse().ok()),
            not_begun: response.headers.get(NOT_BEGUN_HEADER).is_some(),
            ..Answer::new(response.status.as_u16(), response.body)
        }),
        Err(client::Error::TooLarge) => Ok(too_large(limit + 1)),
        Err(error) => Err(io::Error::other(error)),
    }
}
