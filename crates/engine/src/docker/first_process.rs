//! A container's PID 1, and the programs behind it.
//!
//! Docker signals only PID 1, which gets only the signals that it has asked for (pid_namespaces(7)). So behind a shell a
//! program never hears of its stop. Such a first process is *deaf*, and the programs get the signal from outside. Any other
//! gets it from Docker, and looks after its children itself.

use std::collections::HashSet;
use std::fs;
use std::process::ExitCode;
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::KillContainerOptionsBuilder;
use futures::StreamExt as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::api::{Api, Failure};
use super::spec;

/// The subcommand that signals the programs for an agent that may not.
pub const STOP_BEHIND: &str = "__stop-behind";
const EXIT_POLL: Duration = Duration::from_millis(20);
const SHELLS: [&str; 6] = ["sh", "dash", "bash", "ash", "ksh", "zsh"];
/// These pass a signal on to their first child, and exit with it.
const WRAPPERS: [&str; 6] = ["tini", "tini-static", "docker-init", "dumb-init", "catatonit", "npm"];

#[derive(Debug)]
pub(super) struct FirstProcess {
    /// Docker's id.
    container: String,
    pid: Pid,
    pub(super) stop_signal: Signal,
    /// As it was before any signal. A process that has had one may have dropped its handler.
    noted: Mutex<Option<Deafness>>,
}

#[derive(Debug)]
enum Deafness {
    /// No signal reaches these children.
    Full(Vec<Pid>),
    ExceptToSigterm,
}

/// Lets a stopped first process run again, also if its stop is given up.
struct Suspension<'a>(&'a FirstProcess);

/// What `/proc` tells about the signals of a process. Only `sleeps_in` takes privileges.
struct Process {
    command_line: String,
    status: String,
    sleeps_in: String,
}

impl FirstProcess {
    /// `None` if this host does not show it, or if its stop signal is a real-time one, which only an init asks for.
    pub(super) fn of(inspected: &ContainerInspectResponse) -> Option<Self> {
        let first = Self {
            container: inspected.id.clone()?,
            pid: Pid::from_raw(inspected.state.as_ref()?.pid?.try_into().ok()?),
            stop_signal: parse_signal(stop_signal_of(inspected))?,
            noted: Mutex::default(),
        };
        Some(first).filter(Self::is_running)
    }

    /// Whether a signal to it would reach no program.
    pub(super) fn is_deaf(&self) -> bool {
        let process = Process::of(self.pid);
        let takes_none = process.is_deaf(self.stop_signal) && process.is_deaf(Signal::SIGTERM);
        self.is_running() && (takes_none || swallows(self.pid, self.stop_signal))
    }

    /// The stop signal is then that of a base image, such as nginx's under another server.
    pub(super) fn takes_only_sigterm(&self) -> bool {
        !self.is_deaf() && Process::of(self.pid).is_deaf(self.stop_signal)
    }

    /// To be called while it serves, for [`Self::complete_stop`].
    pub(super) fn note_deafness(&self) {
        let full = self.is_deaf().then(|| Deafness::Full(running_children(self.pid)));
        *self.noted.lock() = full.or_else(|| self.takes_only_sigterm().then_some(Deafness::ExceptToSigterm));
    }

    /// Tells the programs that the stop signal which Docker has just sent has not reached. Acts at most once. The caller sets the
    /// deadline.
    pub(super) async fn complete_stop(&self, api: &Api) {
        let noted = self.noted.lock().take();
        match noted {
            Some(Deafness::Full(noted)) => {
                let children = running_children(self.pid);
                // New children may be the commands of a trap.
                if self.is_deaf() && !children.is_empty() && (!self.may_have_trap() || children == noted) {
                    self.stop_programs_behind(api).await;
                }
            }
            // A daemon that shuts down takes no more requests, so it is asked only by an agent that may not signal.
            Some(Deafness::ExceptToSigterm) if self.is_running() && kill(self.pid, Signal::SIGTERM).is_err() => {
                let signal = KillContainerOptionsBuilder::new().signal("SIGTERM").build();
                api.docker().kill_container(&self.container, Some(signal)).await.ok();
            }
            Some(Deafness::ExceptToSigterm) | None => {}
        }
    }

    pub(super) fn is_alone(&self) -> bool {
        running_children(self.pid).is_empty()
    }

    /// Stops the programs behind it, waits for their end, and ends it. False if they can't be signalled. The caller sets the
    /// deadline.
    pub(super) async fn stop_programs_behind(&self, api: &Api) -> bool {
        self.signal_programs().await || self.run_helper(api).await.unwrap_or(false)
    }

    /// The caller sets the deadline.
    pub(super) async fn until_ended(&self) {
        while self.is_running() {
            sleep(EXIT_POLL).await;
        }
    }

    /// Docker's pid may be of another namespace or machine, or have gone to another process.
    fn is_running(&self) -> bool {
        read(self.pid, "cgroup").contains(&self.container)
    }

    /// A shell's trap for SIGINT does not show, since shells catch that signal anyway.
    fn may_have_trap(&self) -> bool {
        self.stop_signal == Signal::SIGINT && Process::of(self.pid).is_one_of(&SHELLS)
    }

    /// Each gets its signal once its parent has ended.
    async fn signal_programs(&self) -> bool {
        // Otherwise it would exit with its child, and the kernel would kill that one's orphans.
        if !self.is_running() || kill(self.pid, Signal::SIGSTOP).is_err() {
            return false;
        }
        let suspension = Suspension(self);
        let mut signalled = HashSet::new();
        while self.is_running() {
            let running = running_children(self.pid);
            // A child may have ended just after the listing, and left orphans.
            if running.is_empty() && self.is_alone() {
                kill(self.pid, if self.may_have_trap() { self.stop_signal } else { Signal::SIGKILL }).ok();
                break;
            }
            for pid in running.into_iter().filter(|pid| signalled.insert(*pid)) {
                kill(pid, signal_for(pid, self.stop_signal)).ok();
            }
            sleep(EXIT_POLL).await;
        }
        drop(suspension);
        self.until_ended().await;
        true
    }

    /// The helper is made of the warden's image and labels, which a keeper can find too. It ends with the container at the latest.
    async fn run_helper(&self, api: &Api) -> Result<bool, Failure> {
        let network = api.inspect(&self.container).await?.host_config.and_then(|host| host.network_mode);
        let Some(warden) = network.as_ref().and_then(|network| network.strip_prefix("container:")) else {
            return Ok(false);
        };
        let warden = api.inspect(warden).await?;
        let labels = warden.config.and_then(|config| config.labels).unwrap_or_default();
        let command = [STOP_BEHIND, &self.container, &self.pid.to_string(), self.stop_signal.as_str()];
        let body = spec::signaller_body(labels, warden.image.unwrap_or_default(), command.map(str::to_owned).into());
        let name = format!("embermesh-stop-{}", self.container);
        let api = api.clone();
        // In a task, so that the caller's deadline leaves no helper behind that was never started.
        let helped = tokio::spawn(async move {
            let helper = api.create(&name, body).await?;
            let started = api.start(&helper).await;
            let has_succeeded =
                started.is_ok() && matches!(api.docker().wait_container(&helper, None).next().await, Some(Ok(_)));
            api.remove(&helper).await.ok();
            started.map(|()| has_succeeded)
        });
        helped.await.unwrap_or(Ok(false))
    }
}

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        if self.0.is_running() {
            kill(self.0.pid, Signal::SIGCONT).ok();
        }
    }
}

/// As the image spells it.
pub(super) fn stop_signal_of(inspected: &ContainerInspectResponse) -> &str {
    let of_image = inspected.config.as_ref().and_then(|config| config.stop_signal.as_deref());
    of_image.filter(|name| !name.is_empty()).unwrap_or("SIGTERM")
}

/// `__stop-behind CONTAINER PID SIGNAL`, in the host's PID namespace.
pub fn stop_behind(mut args: impl Iterator<Item = String>) -> ExitCode {
    let mut run = || {
        let first = FirstProcess {
            container: args.next().filter(|id| !id.is_empty())?,
            pid: Pid::from_raw(args.next()?.parse().ok()?),
            stop_signal: parse_signal(&args.next()?)?,
            noted: Mutex::default(),
        };
        Some(
            tokio::runtime::Builder::new_current_thread().enable_time().build().ok()?.block_on(first.signal_programs()),
        )
    };
    if run() == Some(true) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

impl Process {
    fn of(pid: Pid) -> Self {
        Self { command_line: read(pid, "cmdline"), status: read(pid, "status"), sleeps_in: read(pid, "wchan") }
    }

    /// A script's command line begins with its interpreter.
    fn is_one_of(&self, names: &[&str]) -> bool {
        let program = self.command_line.split(['\0', ' ']).next().unwrap_or_default();
        program.rsplit('/').next().is_some_and(|name| names.contains(&name))
    }

    /// Whether it has made no arrangement for the signal. False if that can't be told.
    fn is_deaf(&self, signal: Signal) -> bool {
        if self.is_one_of(&SHELLS) {
            // Without any `trap`, shells catch SIGINT, and some ignore SIGQUIT.
            return match signal {
                Signal::SIGINT => self.lacks("SigCgt:", Signal::SIGTERM),
                Signal::SIGQUIT => self.lacks("SigCgt:", signal),
                _ => self.lacks("SigCgt:", signal) && self.lacks("SigIgn:", signal),
            };
        }
        // An init such as tini waits for its signals, and no mask shows them meanwhile.
        let may_await_signals = matches!(self.sleeps_in.trim(), "" | "0") || self.sleeps_in.contains("sigtimedwait");
        !may_await_signals && ["SigBlk:", "SigIgn:", "SigCgt:"].into_iter().all(|mask| self.lacks(mask, signal))
    }

    fn lacks(&self, mask: &str, signal: Signal) -> bool {
        let digits = self.status.lines().find_map(|line| line.strip_prefix(mask));
        let signals = digits.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
        signals.is_some_and(|signals| signals & (1 << (signal as u32 - 1)) == 0)
    }
}

/// Whether it is a deaf shell, or a wrapper that would pass the signal to one.
fn swallows(mut pid: Pid, signal: Signal) -> bool {
    loop {
        let process = Process::of(pid);
        if !process.is_one_of(&WRAPPERS) {
            return process.is_one_of(&SHELLS) && process.is_deaf(signal);
        }
        let Some(child) = running_children(pid).first().copied() else { return false };
        pid = child;
    }
}

fn signal_for(pid: Pid, stop_signal: Signal) -> Signal {
    let process = Process::of(pid);
    if swallows(pid, stop_signal) {
        // It may outlive any other signal, and its children wait for its end.
        Signal::SIGKILL
    } else if process.is_deaf(stop_signal) || !process.lacks("SigIgn:", stop_signal) {
        // The image's signal is meant for another program. SIGWINCH would not end this one, and a shell's jobs ignore SIGQUIT.
        Signal::SIGTERM
    } else {
        stop_signal
    }
}

/// Docker takes `SIGQUIT`, `quit` and `3`.
fn parse_signal(text: &str) -> Option<Signal> {
    match text.parse::<i32>() {
        Ok(number) => number.try_into().ok(),
        Err(_) => format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG")).parse().ok(),
    }
}

/// The oldest first. Leaves out zombies, which a stopped parent does not reap.
fn running_children(pid: Pid) -> Vec<Pid> {
    let is_running = |pid: &Pid| read(*pid, "stat").rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with('Z'));
    read(pid, &format!("task/{pid}/children"))
        .split_ascii_whitespace()
        .flat_map(str::parse)
        .map(Pid::from_raw)
        .filter(is_running)
        .collect()
}

fn read(pid: Pid, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use Signal::{SIGINT, SIGQUIT, SIGTERM, SIGWINCH};

    use super::*;

    fn process(command_line: &str, [blocked, ignored, caught]: [u64; 3], sleeps_in: &str) -> Process {
        let status = format!("SigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n");
        Process { command_line: command_line.to_owned(), status, sleeps_in: sleeps_in.to_owned() }
    }

    #[test]
    fn a_process_that_catches_blocks_or_may_await_sigterm_gets_its_grace() {
        let is_deaf = |masks, sleeps_in| process("server\0", masks, sleeps_in).is_deaf(SIGTERM);
        assert!(is_deaf([0, 0, 0x2], "do_sys_poll"));
        assert!(!is_deaf([0, 0, 0x4002], "do_sys_poll"));
        assert!(!is_deaf([0x4000, 0, 0], "ep_poll"));
        assert!(!is_deaf([0, 0, 0], "do_sigtimedwait.isra.0"));
        assert!(!is_deaf([0, 0, 0], "0"));
        assert!(!Process { status: String::new(), ..process("server\0", [0; 3], "do_sys_poll") }.is_deaf(SIGTERM));
    }

    /// The masks are those of bash 5.2.
    #[test]
    fn a_shell_is_deaf_to_any_stop_signal_unless_it_has_a_trap() {
        let deafness = |caught| {
            let shell = process("/bin/bash\0/entry.sh\0", [0x1_0000, 0x4, caught], "0");
            [SIGTERM, SIGINT, SIGQUIT, SIGWINCH].map(|signal| shell.is_deaf(signal))
        };
        assert_eq!(deafness(0x1_0002), [true; 4]);
        assert_eq!(deafness(0x1_4002), [false, false, true, true]);
        assert_eq!(deafness(0x1_0006), [true, true, false, true]);
    }

    #[test]
    fn a_stop_signal_is_read_in_each_spelling_that_docker_takes() {
        assert_eq!(["SIGQUIT", "quit", "3"].map(parse_signal), [Some(SIGQUIT); 3]);
        assert_eq!(["SIGRTMIN+3", "37"].map(parse_signal), [None; 2]);
    }
}
