//! Knows whether the mesh dates from an earlier version. An upgrade must not raise what tenants may take, stop their apps, or
//! write their memory to a disk.
//!
//! A data folder gets three marks at its first use, which came with versions 0.4, 0.5 and 0.6. Nodes gossip which they have, and
//! one that hears of a peer without a mark gives up its own. So a mesh stays old when all its nodes have been replaced.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use embermesh_host::data_dir::{DataDir, DataDirError, remove_durably, write_durably};

use super::About;
use super::known_peers::saved_peers;
use super::membership::Membership;
use crate::config::{Ceilings, NodeConfig};

/// The name and the text of each mark's file.
const LARGE: [&str; 2] =
    ["new-mesh", "This mesh has the larger defaults of limits.memory_max_mb and limits.timeout_max.\n"];
const STRICT: [&str; 2] = ["strict-mesh", "In this mesh, limits.strict defaults to true.\n"];
const SWAPPING: [&str; 2] = ["swapping-mesh", "In this mesh, engine.swap defaults to all of the host's swap.\n"];

const RESTORED: [&str; 2] =
    ["restored-mesh", "This folder was restored from a backup, whose mesh may be an upgraded one.\n"];

/// With it, a folder gets no marks but those that it has.
const MARKED: [&str; 2] = ["restored-marks", "This folder has got the marks of its mesh's age from a backup.\n"];

/// A restored node may find no peer that would tell it the mesh's age, so it does not swap unasked. A whole backup has the `marks`.
pub fn note_restore(folder: &DataDir, marks: Option<[bool; 3]>) -> io::Result<()> {
    let mut files = vec![RESTORED];
    if let Some(marks) = marks.filter(|_| folder.is_unused()) {
        files.extend([LARGE, STRICT, SWAPPING].into_iter().zip(marks).filter(|(_, is_set)| *is_set).map(|(it, _)| it));
        files.push(MARKED);
    }
    files.into_iter().try_for_each(|[name, text]| write_durably(&folder.path().join(name), text.as_bytes()))
}

/// Whether the folder's node has yet to hear of one from before version 0.6.
pub fn swaps_by_default(folder: &DataDir) -> bool {
    let has = |[name, _]: [&str; 2]| folder.path().join(name).exists();
    has(SWAPPING) || (folder.is_unused() && !has(RESTORED))
}

pub(crate) struct MeshAge {
    large: Mark,
    strict: Mark,
    swapping: Mark,
    /// False while a node has yet to hear from the mesh that it joins.
    is_known: AtomicBool,
}

struct Mark {
    file: PathBuf,
    is_set: AtomicBool,
}

impl MeshAge {
    /// Must come before the folder's first epoch.
    pub(crate) fn load(config: &NodeConfig, folder: &DataDir) -> Result<Self, DataDirError> {
        let is_first = config.join.iter().all(|seed| seed.parse() == Ok(config.listen.advertised()));
        let is_known = is_first || !saved_peers(folder.path()).is_empty();
        let may_make = !folder.path().join(MARKED[0]).exists();
        Ok(Self {
            large: Mark::load(folder, LARGE, may_make)?,
            strict: Mark::load(folder, STRICT, may_make)?,
            swapping: Mark::load(folder, SWAPPING, swaps_by_default(folder))?,
            is_known: is_known.into(),
        })
    }

    /// Whether no node before version 0.4 has been heard of, none before 0.5, and none before 0.6.
    pub(crate) fn marks(&self) -> [bool; 3] {
        [&self.large, &self.strict, &self.swapping].map(Mark::is_set)
    }
}

impl Mark {
    fn load(folder: &DataDir, [name, text]: [&str; 2], may_make: bool) -> Result<Self, DataDirError> {
        let file = folder.path().join(name);
        let failed = |source| DataDirError::Io { path: file.clone(), source };
        if may_make && folder.is_unused() {
            write_durably(&file, text.as_bytes()).map_err(failed)?;
        }
        let is_set = file.try_exists().map_err(failed)?.into();
        Ok(Self { file, is_set })
    }

    fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }
}

impl Membership {
    pub(crate) fn age_marks(&self) -> [bool; 3] {
        self.age.marks()
    }

    pub(crate) fn is_new_mesh(&self) -> bool {
        self.age.is_known.load(Ordering::Acquire) && self.age.large.is_set()
    }

    /// A joining node has no containers before it hears from its mesh.
    pub(crate) fn may_swap(&self) -> bool {
        !self.context.config().engine.swaps_if_mesh_is_new || self.age.swapping.is_set()
    }

    /// What an action may take where no setting says otherwise.
    pub(crate) fn default_ceilings(&self) -> Ceilings {
        if !self.is_new_mesh() {
            return Ceilings::OF_OLD_MESH;
        }
        let of_peers = self.peers().lock().values().filter(|peer| peer.stays()).map(|peer| peer.about.memory_mb).max();
        Ceilings::of_new_mesh(self.context.identity().memory_mb().max(of_peers.unwrap_or(0)))
    }

    pub(super) fn on_mesh_age(&self, peer: &str, about: &About) {
        if !about.new_mesh {
            self.give_up(&self.age.large, peer, "limits.memory_max_mb and limits.timeout_max default to 512 and 5m");
        }
        if !about.strict_mesh {
            self.give_up(&self.age.strict, peer, "limits.strict defaults to false");
        }
        if !about.swapping_mesh {
            self.give_up(&self.age.swapping, peer, "engine.swap defaults to 0");
        }
        self.age.is_known.store(true, Ordering::Release);
    }

    fn give_up(&self, mark: &Mark, peer: &str, effect: &str) {
        if !mark.is_set.swap(false, Ordering::AcqRel) {
            return;
        }
        tracing::warn!(peer, "the mesh has had a node of an older version: {effect}");
        let file = mark.file.clone();
        let remove = move || {
            if let Err(error) = remove_durably(&file) {
                tracing::warn!(%error, "cannot remove {}", file.display());
            }
        };
        let blocking = self.context.lifecycle().blocking();
        self.context.lifecycle().track(async move { _ = blocking.run(remove).await });
    }
}
