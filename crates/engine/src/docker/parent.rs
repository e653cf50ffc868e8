//! The cgroup in which Docker makes an agent's containers, if they may swap. It has their shared limit.
//!
//! Docker or systemd makes it for the first container. Neither has a call for its limit, so the agent writes that.

use std::path::Path;
use std::{fs, io};

use bollard::models::HostConfig;
use parking_lot::Mutex;

use super::flavour::Flavour;
use super::meter::Meter;
use crate::cgroup::{MemoryController, Version};
use crate::shared_limit::{Portion, SWAPPINESS, check_swappiness};
use crate::{HostSwap, SharedLimit};

const PREFIX: &str = "embermesh_";
const HIERARCHIES: &str = "/sys/fs/cgroup";
const RUNTIME_UNITS: &str = "/run/systemd/system";
/// By default, systemd stops a slice as soon as a shutdown begins, and signals all processes in it. The agent has to end them.
const SLICE_UNIT: &str = "[Unit]\nDescription=Containers of Embermesh\nDefaultDependencies=no\n";

#[derive(Debug)]
pub(super) struct Parent {
    limit: SharedLimit,
    pub(super) name: String,
    flavour: Flavour,
    /// Known from the first container on, unless the agent can't see that.
    found: Mutex<Option<Result<MemoryController, String>>>,
    /// Its part of the limit, as the node said last.
    portion: Mutex<Portion>,
}

impl Parent {
    pub(super) fn new(limit: SharedLimit, instance: &str, flavour: Flavour) -> Self {
        // In the name of a slice, a dash would begin a child.
        let id = String::from_iter(instance.chars().filter(char::is_ascii_alphanumeric));
        let name = format!("{PREFIX}{id}{}", if flavour.has_slices { ".slice" } else { "" });
        if flavour.has_slices
            && !flavour.rootless
            && let Err(error) = describe_slice(&name, "")
        {
            tracing::warn!(%error, "a shutdown of the host may signal the containers before their requests have ended");
        }
        Self { limit, name, flavour, found: Mutex::default(), portion: Mutex::new(Portion::WHOLE) }
    }

    /// Completes the request that creates a container.
    pub(super) fn place(&self, container: &mut HostConfig) {
        container.cgroup_parent = Some(format!("{}{}", if self.flavour.has_slices { "" } else { "/" }, self.name));
        match self.flavour.cgroup_version {
            Version::V1 => container.memory_swappiness = Some(SWAPPINESS.into()),
            // The swap then gets a limit of the same size.
            Version::V2 => container.memory_swap = container.memory.map(|bytes| bytes.saturating_mul(2)),
        }
    }

    /// A container has started or was adopted.
    pub(super) fn note(&self, meter: Option<&Meter>) {
        let found = meter
            .and_then(|meter| meter.parent.clone())
            .ok_or_else(|| "the agent can't see the cgroups of containers".to_owned());
        // A container that has ended at once has no meter.
        let mut known = self.found.lock();
        if found.is_ok() || known.is_none() {
            *known = Some(found);
        }
        drop(known);
        let portion = *self.portion.lock();
        self.host_swap(portion).ok();
        // Docker takes no swappiness above 100, and an earlier agent may have left a protection.
        if let Some(meter) = meter {
            meter.memory.protect(false).ok();
        }
    }

    /// Writes the limit again, since systemd resets that of a slice when it reloads. Fails with what the host lacks.
    pub(super) fn host_swap(&self, portion: Portion) -> Result<HostSwap, String> {
        *self.portion.lock() = portion;
        let found = self.found.lock().clone().transpose()?.filter(|it| it.folder.exists());
        let host = found.map_or_else(
            || Ok(HostSwap::read()),
            |parent| {
                let (host, limit) = self.limit.review(&parent, portion);
                limit.impose(&parent).map(|()| host)
            },
        );
        check_swappiness(self.flavour.cgroup_version).and(host).map_err(|error| error.to_string())
    }

    /// Once all containers have gone.
    pub(super) fn remove(&self) {
        remove_cgroup(self.name.as_ref());
    }
}

/// Removes an empty cgroup that Docker or systemd has made, and the unit of its slice. With v1, it is in each hierarchy.
pub(super) fn remove_cgroup(path: &Path) {
    fs::remove_file(Path::new(RUNTIME_UNITS).join(path.file_name().unwrap_or_default())).ok();
    let hierarchies = fs::read_dir(HIERARCHIES).into_iter().flatten().flatten().map(|entry| entry.path());
    for hierarchy in hierarchies.chain([HIERARCHIES.into()]) {
        fs::remove_dir(hierarchy.join(path.trim_prefix("/"))).ok();
    }
}

/// Tells systemd of a slice that it is about to make. `more` follows the section `[Unit]`.
pub(super) fn describe_slice(name: &str, more: &str) -> io::Result<()> {
    fs::write(Path::new(RUNTIME_UNITS).join(name), [SLICE_UNIT, more].concat())
}

/// `None` unless the container lies in such a cgroup.
pub(super) fn parent_of(container: &MemoryController) -> Option<MemoryController> {
    let is_parent = |folder: &&Path| folder.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX));
    // The name of a stack's slice begins with that of its parent.
    let folder = container.folder.ancestors().filter(is_parent).last()?;
    Some(MemoryController { folder: folder.to_owned(), version: container.version })
}
