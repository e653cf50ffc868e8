//! Knows whether the mesh dates from version 0.3 or earlier. An upgrade must not raise what its tenants may take.
//!
//! A data folder is marked at its first use, so those of older versions have no mark. Nodes gossip whether they have it,
//! and one that hears of a peer without it gives up its own. So a mesh stays old when all its nodes have been replaced.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use embermesh_host::data_dir::{DataDir, DataDirError, remove_durably, write_durably};

use super::known_peers::saved_peers;
use super::membership::Membership;
use crate::config::{Ceilings, NodeConfig};

const MARK: &str = "new-mesh";
const MARK_TEXT: &str = "This mesh has the larger defaults of limits.memory_max_mb and limits.timeout_max.\n";

pub(crate) struct MeshAge {
    mark: PathBuf,
    is_new: AtomicBool,
    /// False while a node has yet to hear from the mesh that it joins.
    is_known: AtomicBool,
}

impl MeshAge {
    /// Must come before the folder's first epoch.
    pub(crate) fn load(config: &NodeConfig, folder: &DataDir) -> Result<Self, DataDirError> {
        let mark = folder.path().join(MARK);
        let failed = |source| DataDirError::Io { path: mark.clone(), source };
        if folder.is_unused() {
            write_durably(&mark, MARK_TEXT.as_bytes()).map_err(failed)?;
        }
        let is_new = mark.try_exists().map_err(failed)?;
        let is_first = config.join.iter().all(|seed| seed.parse() == Ok(config.listen.advertised()));
        let is_known = is_first || !saved_peers(folder.path()).is_empty();
        Ok(Self { mark, is_new: is_new.into(), is_known: is_known.into() })
    }

    /// Whether no older node has been heard of.
    pub(crate) fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Acquire)
    }

    pub(crate) fn is_known_as_new(&self) -> bool {
        self.is_known.load(Ordering::Acquire) && self.is_new()
    }
}

impl Membership {
    pub(crate) fn is_new_mesh(&self) -> bool {
        self.age.is_known_as_new()
    }

    /// What an action may take where no setting says otherwise.
    pub(crate) fn default_ceilings(&self) -> Ceilings {
        if !self.is_new_mesh() {
            return Ceilings::OF_OLD_MESH;
        }
        let of_peers = self.peers().lock().values().filter(|peer| peer.stays()).map(|peer| peer.about.memory_mb).max();
        Ceilings::of_new_mesh(self.context.identity().memory_mb().max(of_peers.unwrap_or(0)))
    }

    pub(super) fn on_mesh_age(&self, peer: &str, is_new: bool) {
        if !is_new && self.age.is_new.swap(false, Ordering::AcqRel) {
            tracing::info!(
                peer,
                "the mesh dates from an older version: limits.memory_max_mb and limits.timeout_max default to 512 and 5m"
            );
            let (mark, blocking) = (self.age.mark.clone(), self.context.lifecycle().blocking());
            self.context.lifecycle().track(async move {
                if let Ok(Err(error)) = blocking.run(move || remove_durably(&mark)).await {
                    tracing::warn!(%error, "cannot remove `{MARK}` from the data folder");
                }
            });
        }
        self.age.is_known.store(true, Ordering::Release);
    }
}
