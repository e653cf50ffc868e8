//! Locates Python and Node.js on first use, and caches the result.
//!
//! The program on PATH may be a shim that takes longer than the interpreter's own startup. The interpreter is therefore
//! asked for its real path.

use std::env;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use embermesh_host::child::wait_or_kill;
use nix::errno::Errno;
use parking_lot::Mutex;

use crate::Runtime;

/// Timeout for one candidate to print its path.
const ANSWER_DEADLINE: Duration = Duration::from_secs(5);
const MAX_ANSWER_BYTES: u64 = 16 * 1024;
/// How long a failure is cached. The operator may be installing the interpreter.
const RETRY_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Interpreter {
    pub(super) program: PathBuf,
    /// The installation from which a virtual environment was made.
    base: Option<PathBuf>,
}

impl Interpreter {
    /// What the interpreter reads to run. Never a whole prefix, which may be a home folder or `~/.local`.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let prefixes = self.program.ancestors().nth(2).into_iter().chain(self.base.as_deref());
        let parts = ["bin", "lib", "lib64", "pyvenv.cfg", "share/zoneinfo", "ssl/cert.pem"];
        prefixes.flat_map(|prefix| parts.map(|part| prefix.join(part))).chain([self.program.clone()]).collect()
    }
}

/// The interpreters of this host.
#[derive(Debug)]
pub(super) struct Interpreters {
    python: Lookup,
    nodejs: Lookup,
}

impl Interpreters {
    pub(super) fn new() -> Self {
        Self {
            python: Lookup::new(Family {
                runtime: "Python 3 actions",
                names: &["python3", "python"],
                question: &[
                    "-c",
                    "import sys, os, select, _contextvars, _json, _socket; print(sys.version_info[0] * 100 + sys.version_info[1]); print(sys.executable); \
                     print(getattr(sys, 'base_prefix', sys.prefix))",
                ],
                // The proxy needs this version's support for contextvars in tasks and threads.
                least: 308,
                install: "Python 3.8 or newer, e.g. the package `python3`",
            }),
            nodejs: Lookup::new(Family {
                runtime: "Node.js actions",
                names: &["node", "nodejs"],
                question: &[
                    "-e",
                    "const v = process.versions.node.split('.'); console.log(v[0] * 100 + +v[1]); console.log(process.execPath)",
                ],
                // AsyncLocalStorage no longer experimental.
                least: 1604,
                install: "Node.js 16.4 or newer, e.g. the package `nodejs`",
            }),
        }
    }

    pub(super) fn is_on_path(&self, runtime: Runtime) -> bool {
        let has = |lookup: &Lookup| lookup.family.candidates(&env::var_os("PATH").unwrap_or_default()).next().is_some();
        match runtime {
            Runtime::Python => has(&self.python),
            Runtime::NodeJs => has(&self.nodejs),
            other => self.find(other).is_ok(),
        }
    }

    /// The installed interpreters that code of `runtime` may start. ActionLoop code may be a script for either.
    pub(super) fn used_by(&self, runtime: Runtime) -> Vec<Interpreter> {
        match runtime {
            Runtime::ActionLoop | Runtime::Service => {
                self.python.find().into_iter().chain(self.nodejs.find()).collect()
            }
            _ => self.find(runtime).into_iter().flatten().collect(),
        }
    }

    /// Asks the runtime's interpreter again. `None` if it has none, or if the host is too busy to tell.
    pub(super) fn check(&self, runtime: Runtime) -> Option<Result<(), String>> {
        match runtime {
            Runtime::Python => self.python.check(),
            Runtime::NodeJs => self.nodejs.check(),
            _ => None,
        }
    }

    /// The interpreter that `runtime` needs, `None` if it needs none. May take as long as the interpreter
    /// takes to start the first time; the error says what is missing and what to install.
    pub(super) fn find(&self, runtime: Runtime) -> Result<Option<Interpreter>, String> {
        match runtime {
            Runtime::Builtin | Runtime::Native | Runtime::ActionLoop | Runtime::Service => Ok(None),
            Runtime::Python => self.python.find().map(Some),
            Runtime::NodeJs => self.nodejs.find().map(Some),
            Runtime::Image | Runtime::ServiceImage => {
                Err("the process engine runs no images: start the node with --engine docker".to_owned())
            }
        }
    }
}

#[derive(Debug)]
struct Family {
    runtime: &'static str,
    /// Names to search on PATH. The first suitable program is used.
    names: &'static [&'static str],
    /// Arguments that make the interpreter print a line each: its version as major · 100 + minor, its path, and
    /// optionally its base installation.
    question: &'static [&'static str],
    least: u32,
    install: &'static str,
}

#[derive(Debug)]
struct Lookup {
    family: Family,
    found: Mutex<Option<(Instant, Result<Interpreter, String>)>>,
}

/// Why no interpreter was found.
#[derive(Debug)]
struct NotFound {
    why: String,
    /// A candidate got no chance to answer, so this says nothing about the interpreter.
    host_is_busy: bool,
}

impl NotFound {
    fn on_busy_host(why: String) -> Self {
        Self { why, host_is_busy: true }
    }
}

impl<T: Into<String>> From<T> for NotFound {
    fn from(why: T) -> Self {
        Self { why: why.into(), host_is_busy: false }
    }
}

impl Lookup {
    fn new(family: Family) -> Self {
        Self { family, found: Mutex::new(None) }
    }

    fn find(&self) -> Result<Interpreter, String> {
        let mut found = self.found.lock();
        match &*found {
            // An upgrade may have removed the file.
            Some((_, Ok(known))) if known.program.is_file() => return Ok(known.clone()),
            Some((at, Err(error))) if at.elapsed() < RETRY_AFTER => return Err(error.clone()),
            _ => {}
        }
        let outcome =
            self.family.search(env::var_os("PATH").unwrap_or_default().as_os_str()).map_err(|error| error.why);
        *found = Some((Instant::now(), outcome.clone()));
        outcome
    }

    fn check(&self) -> Option<Result<(), String>> {
        let asked = Instant::now();
        let mut found = self.found.lock();
        // An older answer may be from before the interpreter broke. Checks that wait together share one.
        if found.as_ref().is_none_or(|(at, _)| *at < asked) {
            let began = Instant::now();
            let outcome = self.family.search(env::var_os("PATH").unwrap_or_default().as_os_str());
            if outcome.as_ref().is_err_and(|error| error.host_is_busy) {
                return None;
            }
            *found = Some((began, outcome.map_err(|error| error.why)));
        }
        found.as_ref().map(|(_, outcome)| outcome.clone().map(drop))
    }
}

impl Family {
    fn candidates(&self, path: &std::ffi::OsStr) -> impl Iterator<Item = PathBuf> {
        self.names
            .iter()
            .flat_map(|name| env::split_paths(path).map(move |folder| folder.join(name)))
            .filter(|file| file.is_file())
    }

    fn search(&self, path: &std::ffi::OsStr) -> Result<Interpreter, NotFound> {
        let mut host_is_busy = false;
        let mut refused = Vec::new();
        for candidate in self.candidates(path) {
            match self.ask(&candidate) {
                Ok(found) => return Ok(found),
                Err(error) => {
                    host_is_busy |= error.host_is_busy;
                    refused.push(format!("{}: {}", candidate.display(), error.why));
                }
            }
        }
        let why = match refused.is_empty() {
            true => format!("`{}` is not on PATH", self.names[0]),
            false => refused.join("; "),
        };
        let why = format!("this host cannot run {}: {why}. Install {}", self.runtime, self.install);
        Err(NotFound { why, host_is_busy })
    }

    fn ask(&self, candidate: &Path) -> Result<Interpreter, NotFound> {
        let answer = answer(candidate, self.question)?;
        let (version, paths) = answer.trim().split_once('\n').ok_or("it does not answer as expected")?;
        let version: u32 = version.trim().parse().map_err(|_| "it does not tell its version")?;
        if version < self.least {
            return Err(format!("version {}.{} is too old", version / 100, version % 100).into());
        }
        let mut paths = paths.lines().map(|path| PathBuf::from(path.trim()));
        let program = paths.next().filter(|path| path.is_absolute() && path.is_file());
        Ok(Interpreter { program: program.ok_or("it does not tell its own path")?, base: paths.next() })
    }
}

fn answer(program: &Path, args: &[&str]) -> Result<String, NotFound> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EAGAIN | Errno::ENOMEM | Errno::EMFILE | Errno::ENFILE) => {
                NotFound::on_busy_host(format!("no answer: {error}"))
            }
            _ => error.to_string().into(),
        })?;
    let status = wait_or_kill(&mut child, ANSWER_DEADLINE).map_err(|error| match error.kind() {
        ErrorKind::TimedOut => NotFound::on_busy_host(format!("no answer within {ANSWER_DEADLINE:?}")),
        _ => error.to_string().into(),
    })?;
    if !status.success() {
        return Err(format!("it ended with {status}").into());
    }
    let mut text = String::new();
    let stdout = child.stdout.take().ok_or("its answer is not there")?;
    stdout.take(MAX_ANSWER_BYTES).read_to_string(&mut text).map_err(|error| error.to_string())?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const FAMILY: Family =
        Family { runtime: "Test actions", names: &["tester"], question: &["x"], least: 200, install: "tester 2" };

    /// A folder with a shim `tester` that runs `script`, and an executable `real`.
    fn folder(script: &str) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in [("tester", script), ("real", "exit 0")] {
            let file = folder.path().join(name);
            fs::write(&file, format!("#!/bin/sh\n{text}\n")).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        }
        folder
    }

    /// Other tests fork while a script is open for writing, so that it may be busy for a moment.
    fn search(folder: &tempfile::TempDir) -> Result<Interpreter, String> {
        super::super::supervisor::spawn_retrying(|| match FAMILY.search(folder.path().as_os_str()) {
            Err(error) if error.why.contains("busy") => Err(std::io::ErrorKind::ExecutableFileBusy.into()),
            outcome => Ok(outcome.map_err(|error| error.why)),
        })
        .unwrap()
    }

    #[test]
    fn a_shim_is_asked_for_the_interpreter_behind_it() {
        let folder = folder("echo 205; echo \"$(dirname $0)/real\"");
        assert_eq!(search(&folder).unwrap().program, folder.path().join("real"));
    }

    #[test]
    fn a_missing_interpreter_is_named_with_what_to_install() {
        let empty = tempfile::tempdir().unwrap();
        let error = search(&empty).unwrap_err();
        assert!(error.contains("`tester` is not on PATH") && error.contains("Install tester 2"), "{error}");
    }

    #[test]
    fn one_that_is_too_old_or_fails_or_talks_rubbish_is_refused() {
        for (script, named) in [
            ("echo 108; echo $0", "1.8 is too old"),
            ("exit 3", "exit status: 3"),
            ("echo hello", "as expected"),
            ("echo a; echo b", "version"),
            ("echo 205; echo /nowhere/real", "own path"),
        ] {
            let error = search(&folder(script)).unwrap_err();
            assert!(error.contains(named), "{script}: {error}");
        }
    }

    #[test]
    fn one_that_has_gone_since_is_looked_for_again() {
        let lookup = Lookup::new(FAMILY);
        *lookup.found.lock() =
            Some((Instant::now(), Ok(Interpreter { program: "/nowhere/tester".into(), base: None })));
        assert!(lookup.find().unwrap_err().contains("`tester` is not on PATH"));
    }

    #[test]
    fn a_check_trusts_no_answer_from_before_it() {
        let lookup = Lookup::new(FAMILY);
        let a_moment_ago = Instant::now() - Duration::from_millis(1);
        *lookup.found.lock() = Some((a_moment_ago, Ok(Interpreter { program: "/bin/sh".into(), base: None })));
        assert!(lookup.check().unwrap().is_err());
    }

    #[test]
    fn runtimes_without_interpreter_need_none() {
        assert_eq!(Interpreters::new().find(Runtime::Builtin), Ok(None));
    }
}
