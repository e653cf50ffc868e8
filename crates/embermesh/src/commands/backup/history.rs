//! The backups that a folder has, as the mesh that writes the next one sees them.

use std::io;

use embermesh_core::trust::TrustState;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::EntityRef;
use serde::Deserialize;

use super::file::Body;
use super::folder::{Contents, Folder, Root, unless_damaged};
use super::ledger::Ledger;
use super::retention::{Listed, Owner};
use super::{fetch, volume_id};
use crate::commands::client::Client;
use crate::commands::output::utc;

/// The mesh that writes.
pub(super) struct Writer<'a> {
    pub(super) client: &'a Client,
    pub(super) ledger: &'a Ledger,
    pub(super) identity: Option<&'a Json>,
    pub(super) entities: &'a [EntityRef],
}

/// The oldest first.
pub(super) struct History(Vec<Past>);

struct Past {
    listed: Listed,
    /// These two are `None` if they are damaged.
    root: Option<Root>,
    contents: Option<Contents>,
}

impl History {
    pub(super) async fn read(folder: &mut Folder, writer: &Writer<'_>) -> io::Result<Self> {
        let mut all = Vec::new();
        for name in folder.backups()? {
            let root = unless_damaged(folder.root(&name))?;
            let contents = unless_damaged(folder.contents(&name))?;
            let owner = match (&root, &contents) {
                (Some(Root { mesh: Some(id), .. }), _) => writer.owner_by_id(id, contents.as_ref()),
                (Some(_), Some(contents)) => writer.owner_by_contents(contents, folder).await,
                _ => Owner::Unknown,
            };
            let is_complete = root.as_ref().is_some_and(|root| root.is_complete);
            all.push(Past { listed: Listed { name, owner, is_complete }, root, contents });
        }
        Ok(Self(all))
    }

    /// Why the mesh may not add a backup.
    pub(super) fn objection(&self, writer: &Writer<'_>) -> Option<String> {
        let has = |owner| self.0.iter().any(|past| past.listed.owner == owner);
        let last = self.0.last().and_then(|past| past.contents.as_ref());
        // An emptied mesh would push all earlier backups out within days.
        if writer.entities.is_empty() && last.is_some_and(|last| !last.entities.is_empty()) {
            return Some("this mesh has no apps, and the last backup there has some".to_owned());
        }
        if has(Owner::Other) && ![Owner::Own, Owner::Predecessor, Owner::Relative].into_iter().any(has) {
            return Some("it has the backups of another mesh".to_owned());
        }
        // So a rehearsal of a restore does not take the folder from the mesh that goes on.
        let is_after_restore =
            |root: &&Root| writer.ledger.restored_ms(root.mesh.as_deref()).is_some_and(|at_ms| at_ms < root.saved_ms);
        let later = self.0.iter().filter_map(|past| past.root.as_ref()).rfind(is_after_restore)?;
        Some(format!("the mesh that this one was restored from still uses it, last at {}", utc(later.saved_ms)))
    }

    pub(super) fn listed(&self) -> Vec<Listed> {
        self.0.iter().map(|past| past.listed.clone()).collect()
    }

    /// Those that the next backup may build on, the newest first.
    pub(super) fn usable(&self) -> impl Iterator<Item = &Contents> {
        let is_usable = |past: &&Past| matches!(past.listed.owner, Owner::Own | Owner::Predecessor);
        self.0.iter().rev().filter(is_usable).filter_map(|past| past.contents.as_ref())
    }
}

impl Writer<'_> {
    fn owner_by_id(&self, id: &str, contents: Option<&Contents>) -> Owner {
        if self.ledger.has_id(Some(id)) {
            Owner::Own
        } else if self.ledger.restored_ms(Some(id)).is_some() {
            Owner::Predecessor
        } else if contents.and_then(|it| self.shares_ca(it)) == Some(true) {
            Owner::Relative
        } else {
            Owner::Other
        }
    }

    /// For a backup without its mesh's id. A CA, a volume or a revision in common shows the mesh, and a name in common may be chance.
    async fn owner_by_contents(&self, contents: &Contents, folder: &mut Folder) -> Owner {
        let was_restored = self.ledger.restored_ms(None).is_some();
        let related = if was_restored { Owner::Predecessor } else { Owner::Own };
        let shares_ca = self.shares_ca(contents);
        if shares_ca == Some(true) {
            return related;
        }
        let mut has_same_name = false;
        let mut has_other_volume = false;
        for entity in contents.entities.iter().filter(|it| self.entities.iter().any(|id| it.is(id))) {
            let Ok(saved) = folder.get::<Body>(&entity.body) else { continue };
            let Ok(present) = fetch(self.client, &entity.id, false).await else { continue };
            let is_same_volume = volume_id(&saved).map(|id| Some(id) == volume_id(&present));
            let is_same_revision = saved.get("updated").is_some_and(|at| Some(at) == present.get("updated"));
            if is_same_volume == Some(true) || is_same_revision {
                return related;
            }
            has_same_name = true;
            has_other_volume |= is_same_volume == Some(false);
        }
        if contents.entities.is_empty() {
            Owner::Unknown
        } else if !has_same_name || has_other_volume {
            Owner::Other
        } else if was_restored {
            Owner::Predecessor
        } else if shares_ca.is_none() {
            Owner::Relative
        } else {
            Owner::Other
        }
    }

    /// Compares their first CAs, which no ejection replaces. `None` unless both meshes are secured.
    fn shares_ca(&self, contents: &Contents) -> Option<bool> {
        #[derive(Deserialize)]
        struct Identity {
            state: TrustState,
        }
        let own: Identity = self.identity?.read()?;
        let saved: Identity = contents.identity.as_ref()?.read()?;
        Some(own.state.membership.mesh_id() == saved.state.membership.mesh_id())
    }
}
