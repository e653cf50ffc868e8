//! A service's command. The proxy starts and stops it; the agent checks it and sends its requests straight to its port.
//!
//! A container without a command is there only for `embermesh exec`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;
use std::{env, fs, io};

use embermesh_http::TakeOver;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::unistd::Pid;
use tokio::task::AbortHandle;

use super::stop::Stop;
use super::{Host, Runtime, code, environment, exec};
use crate::contract::{InitRequest, Preparation};
use crate::server::{Answer, Call, Initialised, Target, Task};
use crate::short_name::short_name;

const LOCK_POLL: Duration = Duration::from_millis(10);
/// Where `pip install --target` and a packed virtualenv have their scripts.
const PYTHON_SCRIPTS: [&str; 2] = ["bin", "virtualenv/bin"];
const MAX_SCRIPT_BYTES: u64 = 1 << 20;
/// Linux before 5.1 reads no more of a `#!` line.
const MAX_INTERPRETER_BYTES: usize = 125;
const BUSY_VARIABLE: &str = "EMBERMESH_BUSY";

#[derive(Debug)]
pub(super) struct Service {
    host: Host,
    surroundings: OnceLock<Surroundings>,
    /// The command's process group, and the task that ends the container with the command.
    started: OnceLock<(Pid, AbortHandle)>,
    stop: Stop,
}

/// What each program of the service starts with, beside the proxy's own variables.
#[derive(Debug)]
struct Surroundings {
    folder: PathBuf,
    env: BTreeMap<OsString, OsString>,
}

impl Service {
    pub(super) fn new(host: Host) -> Self {
        Self { host, surroundings: OnceLock::new(), started: OnceLock::new(), stop: Stop::default() }
    }

    async fn start(&self, init: &InitRequest<'_>) -> Result<Initialised, String> {
        let surroundings = self.prepare_surroundings(init).await?;
        lock_volume().await.map_err(|error| format!("cannot lock its volume: {error}"))?;
        let surroundings = self.surroundings.get_or_init(|| surroundings);
        if init.main.as_str().is_empty() {
            return Ok(Initialised::default());
        }
        let mut command = self.command("/bin/sh", surroundings);
        command.args(["-c", init.main.as_str()]).stdin(Stdio::null()).process_group(0);
        let child = self.host.children.spawn(command).await?;
        self.started.get_or_init(|| (child.pid(), self.host.end_with(child)));
        Ok(Initialised::default())
    }

    fn command(&self, program: &str, Surroundings { folder, env }: &Surroundings) -> Command {
        let mut command = self.host.command(Path::new(program));
        command.current_dir(folder).envs(env);
        command
    }

    async fn prepare_surroundings(&self, init: &InitRequest<'_>) -> Result<Surroundings, String> {
        let folder = match (&init.unpacked, code::archive_format(init)) {
            (Some(places), _) => places.source.clone(),
            (None, Some(format)) => {
                code::unpack(init, format, Runtime::Service, &self.host.options.workdir.join("action"))?
            }
            (None, None) => return Err("the code of a service is no archive: deploy its folder".to_owned()),
        };
        let scripts = PYTHON_SCRIPTS.map(|name| folder.join(name));
        // A link in the archive may lead to the host's scripts.
        let is_own =
            |path: &&PathBuf| path.ancestors().take_while(|path| *path != folder).all(|path| !path.is_symlink());
        let python = folder.join("virtualenv/bin/python3");
        if is_own(&&scripts[1]) && folder.join("virtualenv/lib").is_dir() && !python.exists() {
            self.complete_virtualenv(&folder.join("virtualenv"), init).await;
        }
        let fits_first_line = |path: &&str| path.len() <= MAX_INTERPRETER_BYTES && !path.contains(char::is_whitespace);
        let python =
            python.to_str().filter(|path| fits_first_line(path) && python.exists()).unwrap_or("/usr/bin/env python3");
        for script in scripts.iter().filter(is_own).flat_map(|scripts| entries(scripts)) {
            use_python(python, &script).map_err(|error| format!("cannot adapt {}: {error}", script.display()))?;
        }
        let packages = entries(&folder.join("virtualenv/lib")).map(|python| python.join("site-packages"));
        let mut python_path: Vec<_> = [folder.clone()].into_iter().chain(packages).collect();
        let mut env = init.env();
        env.remove("PORT");
        let busy_socket = short_busy_socket().map_err(|error| format!("cannot reach ${BUSY_VARIABLE}: {error}"))?;
        let mut added = Vec::from_iter(busy_socket.map(|path| (BUSY_VARIABLE, path.into())));
        let path_files: Vec<_> = python_path.iter().flat_map(|folder| environment::path_files(folder)).collect();
        if !path_files.is_empty() {
            python_path.insert(0, self.write_site_hook()?);
            added.push(search_path("__EMBERMESH_PATH_FILES", path_files.into_iter(), &env)?);
        }
        added.push(search_path("PATH", scripts.into_iter().chain([folder.join("node_modules/.bin")]), &env)?);
        added.push(search_path("PYTHONPATH", python_path.into_iter(), &env)?);
        let given = env.into_iter().map(|(name, value)| (name.into(), value.into()));
        let env = given.chain(added.into_iter().map(|(name, value)| (name.into(), value))).collect();
        Ok(Surroundings { folder, env })
    }

    /// Programs find their data by `sys.prefix`, and start children without `PYTHONPATH`. If this fails, the command may still run.
    async fn complete_virtualenv(&self, virtualenv: &Path, init: &InitRequest<'_>) {
        let mut python = self.host.command(Path::new("python3"));
        python.args(["-Ic", include_str!("../launchers/virtualenv.py")]).current_dir(virtualenv).stdin(Stdio::null());
        python.envs(init.env().get_key_value("PATH"));
        if let Ok(child) = self.host.children.spawn(python).await {
            child.ended().await;
        }
    }

    /// Returns the folder of the module that reads `.pth` files.
    fn write_site_hook(&self) -> Result<PathBuf, String> {
        let folder = self.host.options.workdir.join(".embermesh-site");
        fs::create_dir_all(&folder).map_err(|error| format!("cannot make {}: {error}", folder.display()))?;
        code::write_file(&folder.join("sitecustomize.py"), include_str!("../launchers/sitecustomize.py"))?;
        Ok(folder)
    }
}

impl Target for Service {
    fn prepare(&self, _: Preparation) -> Task<'_, Answer> {
        Box::pin(async { Answer::new(200, "{}") })
    }

    fn init<'a>(&'a self, init: &'a InitRequest<'a>) -> Task<'a, Result<Initialised, String>> {
        Box::pin(self.start(init))
    }

    fn run<'a>(&'a self, call: Call<'a>) -> Task<'a, Answer> {
        call.log.close_uncounted();
        Box::pin(async { Answer::error(502, "a service takes HTTP requests, and no invocations") })
    }

    fn exec(&self, command: embermesh_http::exec::Command) -> Option<TakeOver> {
        let words = command.program_and_arguments();
        let (name, arguments) = words.split_first()?;
        let mut program = self.command(name, self.surroundings.get()?);
        program.args(arguments);
        let children = self.host.children.clone();
        Some(Box::new(|connection| Box::pin(exec::run(children, program, command.terminal, connection))))
    }

    fn stop(&self) -> Task<'_, ()> {
        Box::pin(async {
            let Some((group, watcher)) = self.started.get() else { return };
            watcher.abort();
            self.stop.run(*group).await;
        })
    }
}

/// Waits until no container of an earlier agent has the volume, and keeps the lock for life. The start's timeout ends the wait.
async fn lock_volume() -> io::Result<()> {
    let Some(path) = env::var_os("__EMBERMESH_VOLUME_LOCK") else { return Ok(()) };
    let file = fs::File::open(path)?;
    loop {
        match file.try_lock() {
            Ok(()) => break,
            Err(fs::TryLockError::WouldBlock) => tokio::time::sleep(LOCK_POLL).await,
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
    }
    // The program inherits the lock, since it may outlive this process for a moment.
    fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
    std::mem::forget(file);
    Ok(())
}

/// Another name for the busy socket, if its own is too long for an address. It is valid for as long as this process lives.
fn short_busy_socket() -> io::Result<Option<PathBuf>> {
    let Some(socket) = env::var_os(BUSY_VARIABLE).map(PathBuf::from) else { return Ok(None) };
    Ok(Some(short_name(&socket, 0)?).filter(|alias| *alias != socket))
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The variable with `first` before the folders that the action or the host gives it.
fn search_path(
    name: &'static str,
    first: impl Iterator<Item = PathBuf>,
    of_action: &BTreeMap<String, String>,
) -> Result<(&'static str, OsString), String> {
    let given = of_action.get(name).map(OsString::from).or_else(|| env::var_os(name));
    let joined = env::join_paths(first.chain(given.iter().flat_map(env::split_paths)));
    Ok((name, joined.map_err(|error| format!("the container's folder can't be put on {name}: {error}"))?))
}

/// pip writes the path of the installing machine's Python into each script.
fn use_python(python: &str, script: &Path) -> io::Result<()> {
    if !script.symlink_metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_SCRIPT_BYTES) {
        return Ok(());
    }
    let text = fs::read_to_string(script).unwrap_or_default();
    let Some((first, rest)) = text.split_once('\n') else { return Ok(()) };
    // With a long path, the script begins in the shell, by lines that Python takes for a string.
    if first.starts_with("#!") && (first.contains("/python") || rest.starts_with("'''exec'")) {
        // This replaces the file, which other containers may share.
        code::write_file(script, &format!("#!{python}\n{rest}")).map_err(io::Error::other)?;
        fs::set_permissions(script, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}
