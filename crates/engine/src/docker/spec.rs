//! Builds the request that creates a container.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use bollard::models::{
    ContainerCreateBody, HealthConfig, HostConfig, HostConfigLogConfig, Mount, MountType, ResourcesUlimits,
};

use super::DockerEngineConfig;
use super::flavour::Flavour;
use super::labels::{Owner, cluster_labels};
use crate::cpu_weight::cpu_shares;
use crate::folder::{API_SOCKET, Folder, SIBLINGS_SOCKET};
use crate::network::{buffers, siblings};
use crate::{ACTION_USER, ContainerSpec, Runtime};

/// The runtime's path in Embermesh images.
pub(super) const PROGRAM: &str = "/embermesh";
/// The mount point of the container's folder.
pub(super) const SOCKET_FOLDER: &str = "/run/embermesh";
/// Where the proxy relays calls of the API, on the container's own loopback.
const RELAYED_API_URL: &str = "http://127.0.0.1:3233";
/// Most open files of one process of a function.
const MAX_FILES: u64 = 1024;
const HELPER_MEMORY_BYTES: i64 = 64 << 20;
const PYTHON: &str = "/usr/bin/python3";
const NODEJS: &str = "/usr/bin/node";
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    ReadOnly,
    Writable,
}

/// The host user and group that run Embermesh runtimes and own the container's folder. An agent that isn't root can't
/// change a folder's owner, so it uses its own ids.
pub(super) fn owner() -> (u32, u32) {
    if nix::unistd::geteuid().is_root() {
        ACTION_USER
    } else {
        (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw())
    }
}

/// The ids of `owner` as seen inside the container.
fn user(flavour: Flavour) -> (u32, u32) {
    if flavour.rootless { (0, 0) } else { owner() }
}

/// The create request. Without `network`, the container has none.
pub(super) fn body(
    config: &DockerEngineConfig,
    flavour: Flavour,
    owner: &Owner,
    spec: &ContainerSpec,
    image: String,
    folder: &Folder,
    network: Option<String>,
) -> ContainerCreateBody {
    let stop_timeout = spec.service.as_ref().map(|service| service.stop_timeout).filter(|_| !flavour.removal_waits);
    let common = ContainerCreateBody {
        image: Some(image),
        labels: Some(owner.labels(spec)),
        attach_stdin: Some(false),
        // The runtime exits when stdin closes, so keep stdin open. Nothing is written to it.
        open_stdin: Some(true),
        stdin_once: Some(false),
        // For `docker stop`, and for a stop of Docker itself.
        stop_timeout: Some(stop_timeout.map_or(0, |time| time.as_secs_f64().ceil() as i64)),
        ..ContainerCreateBody::default()
    };
    let limits = limits(config, flavour, spec);
    if spec.runtime.is_image() {
        // A custom image keeps its own user, command, environment and files. It can't gain privileges.
        return ContainerCreateBody {
            env: Some(contract_env(config, spec)),
            healthcheck: Some(no_health_checks()),
            host_config: Some(HostConfig { network_mode: network, ..limits }),
            ..common
        };
    }
    let (user, group) = user(flavour);
    let (binds, mounts) = socket_folder_mount(folder.path(), flavour, Access::Writable);
    let size = spec.memory_mb;
    let mut env = contract_env(config, spec);
    env.extend([PATH, "LANG=C.UTF-8", "HOME=/tmp", "TMPDIR=/tmp"].map(str::to_owned));
    env.push(format!("__EMBERMESH_CONTAINER={}", spec.id));
    env.push(format!("__EMBERMESH_MEMORY_MB={size}"));
    env.push(format!("__EMBERMESH_SERVICES_SOCKET={SOCKET_FOLDER}/{SIBLINGS_SOCKET}"));
    env.push(format!("__EMBERMESH_NODE={}", config.node_id));
    ContainerCreateBody {
        user: Some(format!("{user}:{group}")),
        entrypoint: Some(vec![PROGRAM.to_owned()]),
        cmd: Some(command(spec)),
        working_dir: Some("/tmp".to_owned()),
        env: Some(env),
        host_config: Some(HostConfig {
            network_mode: network.or_else(|| Some("none".to_owned())),
            // Otherwise an engine that remaps users would not run the container as the folder's owner.
            userns_mode: Some("host".to_owned()),
            readonly_rootfs: Some(true),
            binds,
            mounts,
            // Files in `/tmp` count towards the container's memory. Native actions are executed there.
            tmpfs: Some(HashMap::from([("/tmp".to_owned(), format!("rw,exec,nosuid,nodev,size={size}m,mode=1777"))])),
            ..limits
        }),
        ..common
    }
}

/// Docker's own checks would keep a container from ever being idle.
pub(super) fn no_health_checks() -> HealthConfig {
    HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() }
}

/// The create request for the warden of a service's network. The engine removes it when it exits.
pub(super) fn warden_body(
    config: &DockerEngineConfig,
    flavour: Flavour,
    image: String,
    command: Vec<String>,
    folder: &Folder,
    network: Option<String>,
) -> ContainerCreateBody {
    let (binds, mounts) = socket_folder_mount(folder.path(), flavour, Access::Writable);
    let makes_network = network.as_ref().is_none_or(|network| !network.starts_with("container:"));
    ContainerCreateBody {
        image: Some(image),
        labels: Some(cluster_labels(&config.cluster)),
        user: Some("0:0".to_owned()),
        entrypoint: Some(vec![PROGRAM.to_owned()]),
        cmd: Some(command),
        host_config: Some(HostConfig {
            network_mode: network,
            userns_mode: Some("host".to_owned()),
            auto_remove: Some(true),
            memory: Some(HELPER_MEMORY_BYTES),
            binds,
            mounts,
            sysctls: makes_network
                .then(|| [(buffers::UNSENT_SYSCTL.to_owned(), buffers::UNSENT_BYTES.to_string())].into()),
            cap_drop: Some(vec!["ALL".to_owned()]),
            // It gives these up once the firewall stands, and it has opened its `/etc/hosts`.
            cap_add: Some(["DAC_OVERRIDE", "NET_ADMIN", "SETGID", "SETUID"].map(str::to_owned).into()),
            security_opt: Some(vec!["no-new-privileges".to_owned()]),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

/// The create request for a helper that signals other processes of a container than its first, which Docker can't. The engine
/// removes it afterwards.
pub(super) fn signaller_body(
    labels: HashMap<String, String>,
    image: String,
    command: Vec<String>,
) -> ContainerCreateBody {
    ContainerCreateBody {
        image: Some(image),
        labels: Some(labels),
        user: Some("0:0".to_owned()),
        entrypoint: Some(vec![PROGRAM.to_owned()]),
        cmd: Some(command),
        host_config: Some(HostConfig {
            network_mode: Some("none".to_owned()),
            // Docker tells a pid only as the host sees it. Here no tenant's process sees the helper.
            pid_mode: Some("host".to_owned()),
            userns_mode: Some("host".to_owned()),
            auto_remove: Some(true),
            memory: Some(HELPER_MEMORY_BYTES),
            readonly_rootfs: Some(true),
            cap_drop: Some(vec!["ALL".to_owned()]),
            // To read the variables of other users' processes, and to signal them.
            cap_add: Some(["DAC_READ_SEARCH", "KILL", "SYS_PTRACE"].map(str::to_owned).into()),
            security_opt: Some(vec!["no-new-privileges".to_owned(), "label=disable".to_owned()]),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

/// Mounts a file or folder of the host. A mount fails if Docker can't see it, whereas a bind would silently create a folder owned
/// by root. SELinux needs a bind, because only a bind can be labelled.
pub(super) fn bind(flavour: Flavour, host: &mut HostConfig, source: &Path, path: &str, access: Access) {
    let source = source.display().to_string();
    if flavour.selinux {
        let mode = if access == Access::ReadOnly { "ro" } else { "rw" };
        return host.binds.get_or_insert_default().push(format!("{source}:{path}:{mode},Z"));
    }
    host.mounts.get_or_insert_default().push(Mount {
        typ: Some(MountType::BIND),
        source: Some(source),
        target: Some(path.to_owned()),
        read_only: Some(access == Access::ReadOnly),
        ..Mount::default()
    });
}

/// The `binds` and `mounts` that give a container its folder.
pub(super) fn socket_folder_mount(
    folder: &Path,
    flavour: Flavour,
    access: Access,
) -> (Option<Vec<String>>, Option<Vec<Mount>>) {
    let mut host = HostConfig::default();
    bind(flavour, &mut host, folder, SOCKET_FOLDER, access);
    (host.binds, host.mounts)
}

/// Maps a socket path reported by the container to a host path. The socket must be directly in the shared folder,
/// because a subfolder could be replaced by a symlink at any time.
pub(super) fn socket_on_host(folder: &Folder, inside: &Path) -> Option<PathBuf> {
    folder.own_socket(&folder.path().join(inside.strip_prefix(SOCKET_FOLDER).ok()?))
}

pub(super) fn limits(config: &DockerEngineConfig, flavour: Flavour, spec: &ContainerSpec) -> HostConfig {
    let memory = i64::try_from(spec.memory_mb << 20).unwrap_or(i64::MAX);
    let files = i64::try_from(spec.max_files(MAX_FILES)).unwrap_or(i64::MAX);
    let log = [("max-size", "1m"), ("max-file", "1"), ("compress", "false")];
    HostConfig {
        memory: Some(memory),
        // It bounds memory and swap together.
        memory_swap: Some(memory),
        // Docker's 64 MB are too few for programs that share arrays. What is used counts as memory.
        shm_size: Some(memory),
        cpu_shares: i64::try_from(cpu_shares(spec.memory_mb)).ok(),
        pids_limit: i64::try_from(config.max_processes).ok(),
        ulimits: Some(vec![ResourcesUlimits { name: Some("nofile".to_owned()), soft: Some(files), hard: Some(files) }]),
        cap_drop: Some(vec!["ALL".to_owned()]),
        security_opt: Some(vec!["no-new-privileges".to_owned()]),
        // Only for `docker logs`. The agent reads the streams directly.
        log_config: Some(HostConfigLogConfig {
            typ: Some(flavour.log_driver.to_owned()),
            config: Some(log.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
        }),
        ..HostConfig::default()
    }
}

pub(super) fn contract_env(config: &DockerEngineConfig, spec: &ContainerSpec) -> Vec<String> {
    let mut env = match spec.api.is_some() && spec.runtime != Runtime::Image {
        true => vec![
            format!("__OW_API_HOST={RELAYED_API_URL}"),
            format!("__EMBERMESH_API_SOCKET={SOCKET_FOLDER}/{API_SOCKET}"),
        ],
        false => vec![format!("__OW_API_HOST={}", config.api_url)],
    };
    env.push(format!("{}=http://{}", siblings::VARIABLE, siblings::address(None)));
    env.push(format!("__EMBERMESH_MAX_RESULT_BYTES={}", spec.max_result_bytes));
    if spec.concurrency > 1 {
        env.push("__OW_ALLOW_CONCURRENT=true".to_owned());
    }
    env
}

fn command(spec: &ContainerSpec) -> Vec<String> {
    let socket = format!("{SOCKET_FOLDER}/socket");
    let concurrency = spec.concurrency.to_string();
    let mut command = vec!["__container", "--socket", &socket, "--runtime", spec.runtime.argument()];
    command.extend(["--concurrency", &concurrency, "--workdir", "/tmp"]);
    match spec.runtime {
        Runtime::Python => command.extend(["--interpreter", PYTHON]),
        Runtime::NodeJs => command.extend(["--interpreter", NODEJS]),
        _ => {}
    }
    command.into_iter().map(str::to_owned).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_containers_folder_is_a_mount_that_has_to_be_there_or_is_labelled_for_selinux() {
        let of = |selinux| {
            let flavour = Flavour { selinux, ..Flavour::of(&Default::default(), "", 0) };
            socket_folder_mount(Path::new("/data/c1"), flavour, Access::Writable)
        };
        assert_eq!(of(true), (Some(vec!["/data/c1:/run/embermesh:rw,Z".to_owned()]), None));
        let (binds, mounts) = of(false);
        let mount = &mounts.unwrap()[0];
        assert_eq!((binds, mount.source.as_deref(), mount.typ), (None, Some("/data/c1"), Some(MountType::BIND)));
    }
}
