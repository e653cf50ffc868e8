//! Keeps the data folder of an unrelated open node out of a mesh.
//!
//! A mesh takes over the entries that an open node brings along, and the later of two revisions wins. That is how an open
//! mesh is secured. But what someone has once tried out on a host would replace or delete the mesh's own actions and secrets.

use embermesh_core::NodeId;
use embermesh_core::trust::Identity;
use embermesh_host::data_dir::DataDir;
use embermesh_store::{RedbStore, Store as _};

use super::TrustError;
use crate::peers::roster;

/// Fails if the folder of an open node has entries, and none of these members of the mesh was its peer. Blocks.
pub(super) fn check<'a>(folder: &DataDir, members: impl IntoIterator<Item = &'a Identity>) -> Result<(), TrustError> {
    let peers = roster::saved(folder.path());
    if members.into_iter().any(|member| peers.contains_key(&NodeId::new(&member.node))) {
        return Ok(());
    }
    let entries = RedbStore::open(folder.store_file()).and_then(|store| store.load_actions());
    let entries = entries.map_err(|error| TrustError::Disk {
        path: folder.store_file(),
        cause: std::io::Error::other(error.to_string()),
    })?;
    match entries.len() {
        0 => Ok(()),
        entries => Err(TrustError::ForeignFolder { path: folder.path().to_owned(), entries }),
    }
}
