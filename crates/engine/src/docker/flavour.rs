//! Differences between the engines that speak this API: Docker, rootless Docker and Podman.

use bollard::models::{SystemInfo, SystemInfoCgroupDriverEnum, SystemInfoCgroupVersionEnum};

use crate::cgroup::Version;

/// Docker's log driver. Podman refuses a container that names it.
const LOCAL: &str = "local";
/// A log driver that only Podman has.
const PODMANS: &str = "k8s-file";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Flavour {
    /// Root in a container maps to the engine's user. Other container users map to no user of this host.
    pub(super) rootless: bool,
    /// Containers may use a host file only if its SELinux label allows that.
    pub(super) selinux: bool,
    /// The driver behind `docker logs`.
    pub(super) log_driver: &'static str,
    /// systemd makes the containers' cgroups.
    pub(super) has_slices: bool,
    /// Before a removal, Podman waits for the container's stop timeout.
    pub(super) removal_waits: bool,
    pub(super) cgroup_version: Version,
}

impl Flavour {
    /// SELinux is detected from the kernel's `filesystems`, because Podman does not always report it. Docker without
    /// SELinux ignores the label. Podman does not always report being rootless either, but the socket's owner shows it.
    pub(super) fn of(info: &SystemInfo, filesystems: &str, socket_owner: u32) -> Self {
        let drivers = info.plugins.as_ref().and_then(|plugins| plugins.log.as_ref());
        let is_podman = drivers.is_some_and(|drivers| drivers.iter().any(|driver| driver == PODMANS));
        Self {
            rootless: info.security_options.iter().flatten().any(|option| option == "name=rootless")
                || is_podman && socket_owner != 0,
            selinux: filesystems.lines().any(|line| line.ends_with("\tselinuxfs")),
            log_driver: match drivers.is_none_or(|drivers| drivers.iter().any(|driver| driver == LOCAL)) {
                true => LOCAL,
                false => "json-file",
            },
            has_slices: info.cgroup_driver == Some(SystemInfoCgroupDriverEnum::SYSTEMD),
            removal_waits: is_podman,
            cgroup_version: match info.cgroup_version {
                Some(SystemInfoCgroupVersionEnum::_2) => Version::V2,
                _ => Version::V1,
            },
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_engine_tells_what_it_is() {
        let of_user = |user, security: &[&str], drivers: &[&str], filesystems| {
            let info = json!({"SecurityOptions": security, "Plugins": {"Log": drivers}});
            Flavour::of(&serde_json::from_value(info).unwrap(), filesystems, user)
        };
        let told = |security: &[&str], drivers: &[&str], filesystems| of_user(0, security, drivers, filesystems);
        let docker = ["awslogs", "json-file", "local", "syslog"];
        let usual = Flavour {
            rootless: false,
            selinux: false,
            log_driver: LOCAL,
            has_slices: false,
            removal_waits: false,
            cgroup_version: Version::V1,
        };
        assert_eq!(told(&["name=seccomp,profile=default"], &docker, "nodev\tsysfs\n"), usual);
        assert!(told(&["name=seccomp,profile=default", "name=rootless"], &docker, "").rootless);
        assert!(told(&[], &docker, "nodev\tproc\nnodev\tselinuxfs\n\text4\n").selinux);
        let podman = ["k8s-file", "none", "passthrough", "journald"];
        assert_eq!(told(&[], &podman, ""), Flavour { log_driver: "json-file", removal_waits: true, ..usual });
        // A socket owned by the agent's user may be a proxy for root's Docker.
        assert!(of_user(1000, &[], &podman, "").rootless && !of_user(1000, &[], &docker, "").rootless);
    }
}
