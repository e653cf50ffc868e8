//! Migrates the containers that an earlier agent has started without the guards, when those were optional.
//!
//! Such a container is replaced, unless that could drop a database outside a volume. `doctor` names its app either way.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_engine::{Engine, EngineError};
use embermesh_types::mesh_api::Problem;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::local_data::SEARCH_TIMEOUT;
use super::table::ContainerTable;
use crate::actions::registry::Registry;
use crate::actions::registry::entity::Action;

/// The actions of the containers without guards that this agent has found at its start, by the container's number.
#[derive(Default)]
pub(super) struct Unguarded(Mutex<BTreeMap<u64, Arc<Action>>>);

const MEND: &str = "CHANGELOG.md#strict-limits says what to do if a guard stops it. Its next deployment ends this warning, and so does a restart of the agent once it has them";

impl Unguarded {
    pub(super) fn note(&self, container: u64, entry: Arc<Action>) {
        self.0.lock().insert(container, entry);
    }

    pub(super) fn problems(&self, table: &ContainerTable, registry: &Registry) -> Vec<Problem> {
        let unguarded = self.0.lock().clone();
        let mut findings = Vec::new();
        for (container, entry) in unguarded {
            let current = registry.get_as::<Action>(&entry.namespace, &entry.name);
            let state = if table.get(container).is_some() {
                "still runs without the guards, since a new container could lack its database: give it a volume"
            } else if current.is_ok_and(|current| current.revision == entry.revision) {
                "ran without the guards until this node was upgraded, and now has them"
            } else {
                continue;
            };
            findings.push(format!("{}/{} {state}", entry.namespace, entry.name));
        }
        findings.sort();
        findings.dedup();
        findings.into_iter().map(|found| Problem { found, mend: MEND.to_owned() }).collect()
    }
}

/// Stops a service without guards that its engine has adopted, unless it has a database or can't be searched for one.
pub(super) async fn stop_unless_it_has_data(engine: &dyn Engine, id: &str, entry: &Action) -> Result<(), EngineError> {
    if let Some(files) = engine.files().filter(|_| entry.protects_local_data()) {
        let search = timeout(SEARCH_TIMEOUT, files.databases(id)).await;
        if !matches!(search, Ok(Ok(databases)) if databases.is_empty()) {
            return Ok(());
        }
    }
    if let Some(services) = engine.services() {
        services.stop(id, true).await;
    }
    Err(EngineError::Refused("it was started without the guards".to_owned()))
}
