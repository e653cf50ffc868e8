//! Runs Python and JavaScript source in an interpreter with our launcher, connected by a socket on fd 3.
//!
//! The launcher prefixes each line of output with the number of its call.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde_json::json;
use tokio::sync::{Mutex, OnceCell};
use tokio::task::JoinHandle;

use super::channel::Channel;
use super::child::Child;
use super::environment::{self, Variables};
use super::output::Output;
use super::{Host, api_relay, code, init_patience, not_connected, reason_in, timeout_unless_frozen};
use crate::contract::{API_SOCKET_VARIABLE, InitRequest, MEMORY_VARIABLE, Places, Preparation, max_result_bytes};
use crate::gate;
use crate::server::{Answer, Call, Initialised, Target, Task};

const DEFAULT_MAIN: &str = "main";
/// Where an archive is unpacked, in the container's folder.
const ARCHIVE_FOLDER: &str = "action";

/// How long an interpreter that closed its channel may take to end by itself.
const END_PATIENCE: Duration = Duration::from_millis(500);
/// How long answers of an interpreter that ended are still read.
const LAST_ANSWERS: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy)]
pub(super) enum Language {
    Python,
    NodeJs,
}

impl Language {
    fn launcher(self) -> (&'static str, &'static str) {
        match self {
            Self::Python => (".embermesh-launcher.py", include_str!("../launchers/launcher.py")),
            Self::NodeJs => (".embermesh-launcher.cjs", include_str!("../launchers/launcher.js")),
        }
    }

    /// V8 would size its heap by the host's memory where it sees no cgroup, and collect garbage too late for the limit.
    fn flags(self, env: &Variables) -> Vec<String> {
        match (self, std::env::var(MEMORY_VARIABLE).ok().and_then(|mb| mb.parse::<u64>().ok())) {
            (Self::NodeJs, Some(mb)) => {
                // A flag would override the action's own.
                let own = env.get("NODE_OPTIONS").map(|options| options.replace('_', "-")).unwrap_or_default();
                let sizes = [("--max-old-space-size", mb - mb / 8), ("--max-semi-space-size", (mb / 64).clamp(1, 16))];
                sizes.iter().filter(|(flag, _)| !own.contains(flag)).map(|(flag, mb)| format!("{flag}={mb}")).collect()
            }
            (Self::NodeJs, None) => Vec::new(),
            (Self::Python, _) => vec!["-c".to_owned(), include_str!("../launchers/boot.py").to_owned()],
        }
    }

    /// `main__` is what OpenWhisk's Python runtime calls the module.
    fn source(self) -> &'static str {
        match self {
            Self::Python => "main__.py",
            Self::NodeJs => "main__.js",
        }
    }
}

#[derive(Debug)]
pub(super) struct Launched {
    host: Host,
    language: Language,
    /// An interpreter that was started without the action's variables, perhaps before the action was known.
    plain: OnceCell<Process>,
    /// The interpreter that has the code.
    process: OnceLock<Process>,
    /// What `/prepare` has added to the environment of the container's start.
    env: Mutex<Variables>,
}

#[derive(Debug, Clone)]
struct Process {
    child: Child,
    channel: Channel,
    output: Output,
    /// Whether the interpreter's exit shuts the container down. During `/init` it fails that request instead.
    serving: Arc<AtomicBool>,
    ended: Arc<OnceLock<String>>,
}

impl Launched {
    pub(super) fn new(host: Host, language: Language) -> Self {
        Self { host, language, plain: OnceCell::new(), process: OnceLock::new(), env: Mutex::default() }
    }

    async fn get_ready(&self, Preparation { concurrency, mut env }: Preparation) -> Result<(), Answer> {
        self.host.gate.set_limit(concurrency)?;
        let mut known = self.env.lock().await;
        env.retain(|name, value| known.get(name).cloned().or_else(|| std::env::var(name).ok()).as_ref() != Some(value));
        known.extend(env.clone());
        let relay = api_relay::start(|name| known.get(name).filter(|_| env.contains_key(API_SOCKET_VARIABLE)).cloned());
        relay.await.map_err(|e| Answer::error(502, format!("cannot relay the API: {e}")))?;
        let process = self.plain().await.map_err(|why| Answer::error(502, why))?;
        process.serving.store(true, Ordering::Release);
        let reply = process.channel.call(process.channel.number(), "prepare", b"{}").await;
        reply.map(drop).ok_or_else(|| Answer::error(502, gate::ended(&process.ended(None))))
    }

    async fn plain(&self) -> Result<&Process, String> {
        self.plain.get_or_try_init(async || self.spawn(&Variables::new(), &self.host.options.workdir).await).await
    }

    /// An interpreter in which `env` takes effect. It starts in the action's folder, where relative paths in `env` begin.
    async fn process_for(&self, env: &Variables, folder: &Path) -> Result<Process, String> {
        self.plain.get().inspect(|plain| plain.serving.store(false, Ordering::Release));
        if !env.keys().any(|name| environment::is_read_at_start(name)) {
            return self.plain().await.cloned();
        }
        if let Some(plain) = self.plain.get() {
            plain.child.kill();
        }
        self.spawn(env, folder).await
    }

    fn write_code(&self, init: &InitRequest<'_>) -> Result<Places, String> {
        let home = self.host.options.workdir.clone();
        let source = match code::archive_format(init) {
            Some(format) => code::unpack(init, format, self.host.options.runtime, &home.join(ARCHIVE_FOLDER))?,
            None => {
                let file = home.join(self.language.source());
                code::write_source(init, &file)?;
                file
            }
        };
        Ok(Places { home, source, compile_cache: None })
    }

    async fn start(&self, init: &InitRequest<'_>) -> Result<Initialised, String> {
        let Places { home, source, compile_cache } = init.unpacked.clone().map_or_else(|| self.write_code(init), Ok)?;
        let mut env = self.env.lock().await.clone();
        env.extend(init.env());
        let process = self.process_for(&env, if source.is_dir() { &source } else { &home }).await?;
        let process = self.process.get_or_init(|| process);
        let patience = init_patience(&env);
        let message = json!({
            "home": home,
            "source": source,
            "compile_cache": compile_cache,
            "path_files": environment::path_files(&source),
            "main": init.main.or(DEFAULT_MAIN),
            "env": env,
            "concurrency": self.host.gate.limit(),
            "max_result_bytes": max_result_bytes(),
        });
        let message = message.to_string();
        let asked = process.channel.call(process.channel.number(), "init", message.as_bytes());
        let outcome = match timeout_unless_frozen(patience, asked).await {
            Ok(Some(reply)) if reply.status == 200 => {
                process.output.ready();
                process.serving.store(true, Ordering::Release);

                return Ok(Initialised::default());
            }
            Ok(Some(reply)) => reason_in(&reply.body).unwrap_or_else(|| "the launcher gave no reason".to_owned()),
            Ok(None) => process.ended(None),
            Err(_) => format!(
                "the code did not load within {patience:?}: move slow work into the function, or raise the time-out"
            ),
        };
        // Forward the code's output to the agent before the response.
        process.output.finish();
        process.child.kill();
        Err(outcome)
    }

    async fn spawn(&self, env: &Variables, folder: &Path) -> Result<Process, String> {
        let (name, text) = self.language.launcher();
        let launcher = self.host.options.workdir.join(name);
        code::write_file(&launcher, text)?;
        if let Language::Python = self.language {
            code::write_file(&launcher.with_file_name(".embermesh-entry.py"), include_str!("../launchers/entry.py"))?;
        }
        let interpreter = self.host.options.interpreter.clone().unwrap_or_else(|| PathBuf::from("no interpreter"));
        let (ours, theirs) = UnixStream::pair().map_err(not_connected)?;
        let mut command = self.host.command(&interpreter);
        command.args(self.language.flags(env)).arg(launcher).current_dir(folder).stdin(Stdio::null());
        // An arena for each thread would count against a small container's memory.
        command.env("MALLOC_ARENA_MAX", "2").envs(environment::passable(env));
        for name in ["PYTHONPATH", "LD_LIBRARY_PATH"] {
            command.envs(environment::before_own(name, env).map(|path| (name, path)));
        }
        let (child, output) = self.host.spawn_with_channel(command, theirs.into()).await?;
        let printed = output.clone();
        let (channel, listening) = Channel::open(ours, move || printed.drain()).map_err(not_connected)?;
        let process = Process { child, channel, output, serving: Arc::default(), ended: Arc::default() };
        tokio::spawn(process.clone().follow(self.host.clone(), listening));
        Ok(process)
    }

    async fn answer(&self, call: &Call<'_>) -> Answer {
        let Some(process) = self.process.get() else {
            return Answer::error(502, "the action is not initialised: send /init first");
        };
        let number = process.channel.number();
        process.output.begin(number, &call.log);
        let answer = match process.channel.call(number, "run", call.body).await {
            Some(reply) => Answer::new(reply.status, reply.body),
            None => Answer::error(502, gate::ended(&process.ended(Some(number)))),
        };
        answer.with_lines(process.output.end_drained(number))
    }
}

impl Target for Launched {
    fn prepare(&self, preparation: Preparation) -> Task<'_, Answer> {
        Box::pin(async { self.get_ready(preparation).await.err().unwrap_or(Answer::new(200, "{}")) })
    }

    fn init<'a>(&'a self, init: &'a InitRequest<'a>) -> Task<'a, Result<Initialised, String>> {
        Box::pin(self.start(init))
    }

    fn run<'a>(&'a self, call: Call<'a>) -> Task<'a, Answer> {
        Box::pin(async move { self.answer(&call).await })
    }
}

impl Process {
    /// Waits until the interpreter exits or its channel closes, then notifies the host and fails the pending calls.
    async fn follow(self, host: Host, mut listening: JoinHandle<String>) {
        let how = tokio::select! {
            how = self.child.ended() => {
                // The last replies may still be unread.
                let _ = tokio::time::timeout(LAST_ANSWERS, &mut listening).await;
                how
            }
            closed = &mut listening => match tokio::time::timeout(END_PATIENCE, self.child.ended()).await {
                Ok(how) => how,
                Err(_) => {
                    self.child.kill();
                    closed.unwrap_or_default()
                }
            },
        };
        let reason = self.ended.get_or_init(|| how);
        if self.serving.load(Ordering::Acquire) {
            host.ended(reason);
        }
        self.channel.close();
        listening.abort();
    }

    /// The exit reason, with the last stderr lines of run `number` only.
    fn ended(&self, number: Option<u64>) -> String {
        let how = self.ended.get().map_or("exit status unknown", String::as_str);
        self.output.explained(how, number)
    }
}
