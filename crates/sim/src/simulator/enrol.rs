//! The operator of a secured mesh: runs `init` on the first host, `join` on the others, and `restore` after a lost disk.

use std::error::Error;
use std::sync::OnceLock;

use embermesh_core::api_keys::ApiKeys;
use embermesh_host::data_dir::is_secured;
use embermesh_node::Node;
use embermesh_node::security::trust::TokenTerms;
use embermesh_node::security::trust::enrol::Enrolment;
use embermesh_node::security::trust::views::{Backup, NewToken};

use super::net::SimulatedNet;

#[derive(Debug, Default)]
pub(super) struct Operator {
    token: OnceLock<NewToken>,
    backup: OnceLock<Backup>,
}

impl Operator {
    pub(super) async fn enrol(&self, enrolment: Enrolment<'_>, lost_disk: bool) -> Result<(), Box<dyn Error>> {
        if is_secured(enrolment.folder.path()) {
            return Ok(());
        }
        if lost_disk {
            enrolment.restore(self.backup.get().ok_or("there is no backup")?.clone())?;
        } else if enrolment.config.join.is_empty() {
            let terms = TokenTerms { uses: usize::MAX, ..TokenTerms::default() };
            self.token.set(enrolment.init(ApiKeys::default(), terms)?).ok();
        } else {
            let NewToken { address, token, .. } = self.token.get().ok_or("there is no token yet")?;
            enrolment.join(&SimulatedNet, *address, &token.parse()?).await?;
        }
        Ok(())
    }

    /// Keeps the first backup, which is as stale as a backup can be.
    pub(super) fn back_up(&self, node: &Node) {
        if let Some(backup) = node.trust().and_then(|trust| trust.backup().ok()) {
            self.backup.set(backup).ok();
        }
    }
}
