//! Starting a container's supervisor.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Once;
use std::time::Duration;
use std::{env, io};

use embermesh_host::child::wait_or_kill;
use embermesh_host::local_nodes;

use super::cgroups::{Cgroup, Cgroups};
use super::confinement::Confinement;
use super::engine::Shared;
use super::failure::is_refusal;
use super::interpreters::Interpreter;
use super::network::Network;
use super::supervised::Supervised;
use super::supervisor::{Options, Place, Task, spawn_retrying};
use super::tether::{Role, Tether};
use super::{Isolation, volume_link};
use crate::folder::{BUSY_SOCKET, Folder};
use crate::service::{BUSY_VARIABLE, USUAL_ENV, VOLUME_VARIABLE};
use crate::{ContainerSpec, Runtime, ScopeUnit};

/// In the `work` folder of a Python container.
pub(super) const COMPILED_LAUNCHER: &str = ".embermesh-launcher.pyc";
const CHECK_MEMORY_MB: u64 = 64;
const CHECK_DEADLINE: Duration = Duration::from_secs(20);
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// An open handle to the executable that each container runs.
#[derive(Debug)]
pub(super) struct Binary(File);

impl Binary {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self)
    }

    /// This program, as a supervisor with that task.
    fn command(&self, task: &Task) -> io::Result<Command> {
        let mut command = Command::new(format!("/proc/self/fd/{}", self.0.as_raw_fd()));
        command.arg0("embermesh").args(task.arguments()?);
        Ok(command)
    }

    /// The strongest isolation that this host allows, `most` at most. Takes some milliseconds.
    pub(super) fn strongest_isolation(&self, most: Isolation) -> Isolation {
        let candidates = Isolation::ALL.into_iter().skip_while(|isolation| *isolation != most);
        for isolation in candidates.filter(|isolation| *isolation != Isolation::ProcessGroup) {
            match self.check(isolation, None) {
                Ok(None) => return isolation,
                Ok(Some(reason)) => tracing::debug!(%isolation, %reason, "isolation is not available"),
                Err(error) => tracing::warn!(%isolation, %error, "cannot find out whether isolation is available"),
            }
        }
        Isolation::ProcessGroup
    }

    /// Returns the reason if the host refuses that isolation or confinement.
    pub(super) fn check(&self, isolation: Isolation, confinement: Option<Confinement>) -> io::Result<Option<String>> {
        Self::refusal_of(self.command(&Task::Check(isolation, Place { confinement, ..Place::default() }))?)
    }

    /// Returns the reason if containers with that isolation can't have networks of their own.
    pub(super) fn check_network(&self, isolation: Isolation) -> io::Result<Option<String>> {
        Self::refusal_of(self.command(&Task::CheckNetwork(isolation))?)
    }

    /// Needs a check, because a seccomp filter such as systemd's `~@resources` kills a process that only tries.
    pub(super) fn may_schedule_as_batch(&self) -> bool {
        matches!(self.command(&Task::CheckBatch).and_then(Self::refusal_of), Ok(None))
    }

    /// The parents of containers' cgroups, if a process can run in such a cgroup.
    pub(super) fn usable_cgroups(
        &self,
        containers_folder: &Path,
        stay: &[&str],
        scope: Option<&ScopeUnit>,
    ) -> io::Result<Cgroups> {
        let cgroups = Cgroups::open(containers_folder, stay, scope)?;
        let cgroup = cgroups.create("probe", CHECK_MEMORY_MB)?;
        let enter = Task::Enter(Place { cgroups: cgroup.entrances(), ..Place::default() });
        let refusal = self.command(&enter).and_then(|mut command| {
            command.args(Task::Check(Isolation::ProcessGroup, Place::default()).arguments()?);
            Self::refusal_of(command)
        });
        let measured = cgroup.memory.usage();
        cgroup.remove()?;
        refusal?.map_or(measured.map(|_| cgroups), |reason| Err(io::Error::other(reason)))
    }

    fn refusal_of(mut command: Command) -> io::Result<Option<String>> {
        command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = spawn_retrying(|| command.spawn())?;
        let status = wait_or_kill(&mut child, CHECK_DEADLINE)?;
        if status.success() {
            return Ok(None);
        }
        let stderr = child.stderr.take().map(io::read_to_string).transpose()?.unwrap_or_default();
        let reason = stderr.lines().find_map(|line| line.strip_prefix("supervisor: "));
        let reason = reason.map_or_else(|| format!("the probe ended with {status}"), str::to_owned);
        if is_refusal(status) { Ok(Some(reason)) } else { Err(io::Error::other(reason)) }
    }
}

/// Starts the supervisor of a new container. Blocks for some milliseconds; must be called inside the runtime.
pub(super) fn start(
    engine: &Shared,
    spec: &ContainerSpec,
    folder: &Folder,
    cgroup: Option<&Cgroup>,
) -> Result<(Supervised, Network), String> {
    let Shared { config, binary, isolation, .. } = engine;
    let interpreter = engine.interpreters.find(spec.runtime)?;
    let mut place = Place {
        cgroups: cgroup.map(Cgroup::entrances).unwrap_or_default(),
        confinement: None,
        files: Some(spec.max_files(config.max_files)),
    };
    let mut path = env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let volume = spec.service.as_ref().and_then(|service| service.volume.as_ref());
    let created = if engine.confines {
        let interpreters = engine.interpreters.used_by(spec.runtime);
        let confinement = place.confinement.insert(confinement(engine, spec.runtime, &interpreters, folder));
        if let Some(volume) = volume {
            confinement.add_volume(volume).map_err(|error| format!("cannot give the container its volume: {error}"))?;
        }
        // The shims by which the host finds these interpreters are hidden.
        let folders = interpreters.iter().filter_map(|interpreter| interpreter.program.parent().map(PathBuf::from));
        let missing = folders.filter(|folder| !env::split_paths(&path).any(|listed| listed == *folder));
        path = env::join_paths(missing.chain(env::split_paths(&path))).unwrap_or(path);
        folder.create_confined(confinement.user)
    } else {
        folder.create()
    };
    let busy_socket = created
        .and_then(|()| pass_on_launcher(engine, spec, &folder.work()))
        .and_then(|()| spec.service.as_ref().map(|service| folder.listen_for_busy(service)).transpose())
        .map_err(|error| format!("cannot make the folder {}: {error}", folder.path().display()))?;
    let work = folder.work();
    let network = Network::new(spec, engine.network_refused.as_deref(), folder);
    let network = network.map_err(|error| format!("the container gets no network: {error}"))?;
    let task = Task::Run(Box::new(Options {
        isolation: *isolation,
        place,
        scope: config.scope.as_deref().map(ScopeUnit::entrances).unwrap_or_default(),
        batch: engine.batch,
        network: network.is_own().then(|| spec.rule.clone()),
        host_name: spec.service.as_ref().and_then(|service| service.host_name.clone()),
        processes: spec.guards.tasks,
    }));
    let mut command =
        binary.command(&task).map_err(|error| format!("cannot pass on the paths of {task:?}: {error}"))?;
    command
        .arg("--socket")
        .arg(folder.socket())
        .args(["--runtime", spec.runtime.argument()])
        .args(["--concurrency", &spec.concurrency.to_string()])
        .arg("--workdir")
        .arg(&work);
    if let Some(interpreter) = interpreter {
        command.arg("--interpreter").arg(interpreter.program);
    }
    command
        .current_dir(&work)
        .env_clear()
        .envs(network.variables())
        .env("PATH", path)
        .env("LANG", env::var_os("LANG").unwrap_or_else(|| "C.UTF-8".into()))
        .env("HOME", &work)
        .envs(module_paths(spec.runtime))
        .env("TMPDIR", work.join("tmp"))
        .env("__EMBERMESH_CONTAINER", &*spec.id)
        .env("__EMBERMESH_MAX_RESULT_BYTES", spec.max_result_bytes.to_string())
        .env("__EMBERMESH_MEMORY_MB", spec.memory_mb.to_string())
        .env("__EMBERMESH_NODE", &config.node_id)
        .env("__OW_API_HOST", &config.api_url)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    if spec.service.is_some() {
        command.envs(USUAL_ENV).env(BUSY_VARIABLE, folder.run().join(BUSY_SOCKET));
    }
    if let Some(volume) = volume {
        command.env("__EMBERMESH_VOLUME_LOCK", &volume.lock).env(VOLUME_VARIABLE, volume_link::path_of(volume));
    }
    if spec.concurrency > 1 {
        command.env("__OW_ALLOW_CONCURRENT", "true");
    }
    let mut command = tokio::process::Command::from(command);
    let mut spawn = || {
        let (tether, stdin) = Tether::pair()?;
        command.stdin(stdin);
        let mut child = spawn_retrying(|| command.spawn())?;
        let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.into_owned_fd()?;
        let stderr = child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?.into_owned_fd()?;
        let mut supervised = Supervised::launched(child, tether).ok_or(io::ErrorKind::NotFound)?;
        supervised.files = vec![(Role::Stdout, stdout), (Role::Stderr, stderr)];
        io::Result::Ok(supervised)
    };
    let mut supervised = spawn().map_err(|error| format!("cannot start the container's supervisor: {error}"))?;
    supervised.files.extend(busy_socket.map(|socket| (Role::Busy, socket)));
    Ok((supervised, network))
}

fn pass_on_launcher(engine: &Shared, spec: &ContainerSpec, work: &Path) -> io::Result<()> {
    if spec.runtime != Runtime::Python {
        return Ok(());
    }
    let compiled = engine.launcher.lock().clone();
    let (file, owner) = (work.join(COMPILED_LAUNCHER), work.metadata()?);
    fs::write(&file, compiled)?;
    chown(file, Some(owner.uid()), None)
}

fn confinement(engine: &Shared, runtime: Runtime, interpreters: &[Interpreter], folder: &Folder) -> Confinement {
    let mut shown: Vec<_> = interpreters.iter().flat_map(Interpreter::files).collect();
    for (name, value) in module_paths(runtime) {
        match name {
            // The rest of `~/.local` holds the user's data.
            "PYTHONUSERBASE" => shown.push(Path::new(&value).join("lib")),
            _ => shown.extend(env::split_paths(&value)),
        }
    }
    shown.retain(|path| path.is_absolute());
    if nix::unistd::geteuid().is_root() {
        warn_if_private(&shown);
    }
    let mut hidden = engine.config.hidden.clone();
    hidden.extend([engine.roots.usual().to_owned(), engine.config.spare_root.clone()]);
    hidden.extend(embermesh_host::names::home_dir());
    hidden.extend(local_nodes::running().into_iter().map(|node| node.data_dir));
    Confinement { own_folders: Some([folder.path().to_owned(), folder.tmp()]), shown, hidden, ..Confinement::new() }
}

/// The actions of root's agent run as another user, who can't read what was installed under a strict umask.
fn warn_if_private(shown: &[PathBuf]) {
    static WARNED: Once = Once::new();
    let paths: Vec<_> = shown.iter().filter(|path| path.metadata().is_ok_and(|it| it.mode() & 0o004 == 0)).collect();
    if !paths.is_empty() {
        WARNED.call_once(|| {
            tracing::warn!(?paths, "confined actions can't read these interpreter files: run `chmod -R o+rX` on them");
        });
    }
}

/// The variables by which an interpreter finds the modules that are installed for the agent's user.
fn module_paths(runtime: Runtime) -> impl Iterator<Item = (&'static str, OsString)> {
    let inherited = |name| Some((name, env::var_os(name)?));
    // The target of `pip install --user`. It must be explicit, because a container has a different HOME.
    let user_base = || Some(("PYTHONUSERBASE", embermesh_host::names::home_dir()?.join(".local").into()));
    let uses = |interpreter| runtime == interpreter || runtime == Runtime::Service;
    let python =
        uses(Runtime::Python).then(|| [inherited("PYTHONPATH"), inherited("PYTHONUSERBASE").or_else(user_base)]);
    python.into_iter().flatten().chain(uses(Runtime::NodeJs).then(|| inherited("NODE_PATH"))).flatten()
}
