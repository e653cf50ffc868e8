//! The containers that this node has, by their numbers. The other parts find them here, and write into their logs.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use embermesh_core::ActionId;
use embermesh_core::output::EndCause;
use embermesh_engine::logs::{LogSink as _, Stream};
use foldhash::fast::FixedState;
use parking_lot::{RwLock, RwLockReadGuard};

use super::LocalContainer;
use super::service_logs::ServiceLogs;
use crate::context::Context;

type ByNumber = HashMap<u64, Arc<LocalContainer>, FixedState>;

/// A container is in the table from before the engine starts it until the engine has removed it.
pub(crate) struct ContainerTable {
    /// Invocations only read it, so they don't block each other.
    by_number: RwLock<ByNumber>,
    service_logs: ServiceLogs,
    /// This node's latest epochs in which the containers have served that it found at its start.
    earlier_epochs: OnceLock<Vec<u64>>,
    context: Arc<Context>,
}

impl ContainerTable {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            by_number: RwLock::default(),
            service_logs: ServiceLogs::default(),
            earlier_epochs: OnceLock::new(),
            context,
        }
    }

    /// Returns `None` if the container was removed.
    pub(crate) fn get(&self, container: u64) -> Option<Arc<LocalContainer>> {
        self.read().get(&container).cloned()
    }

    /// No container is added or removed while the result lives.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, ByNumber> {
        self.by_number.read()
    }

    pub(super) fn insert(&self, container: u64, local: LocalContainer) {
        self.by_number.write().insert(container, Arc::new(local));
    }

    pub(super) fn remove(&self, container: u64) -> Option<Arc<LocalContainer>> {
        self.by_number.write().remove(&container)
    }

    /// The id by which the engine knows the container.
    pub(crate) fn id_of(&self, container: u64) -> Arc<str> {
        self.context.identity().container_id(container).to_string().into()
    }

    /// A session that began in one of these epochs may still have its container.
    pub(crate) fn earlier_epochs(&self) -> &[u64] {
        self.earlier_epochs.get().map_or(&[], Vec::as_slice)
    }

    pub(super) fn set_earlier_epochs(&self, epochs: Vec<u64>) {
        self.earlier_epochs.get_or_init(|| epochs);
    }

    pub(crate) fn service_logs(&self) -> &ServiceLogs {
        &self.service_logs
    }

    /// Notes why the container ends. The first cause counts.
    pub(crate) fn note_end(&self, container: u64, cause: String) {
        if let Some(local) = self.get(container) {
            local.end.set(cause).ok();
        }
    }

    pub(super) fn log_end(&self, container: u64, cause: EndCause) {
        let Some(local) = self.get(container).filter(|local| local.entry.service().is_some()) else { return };
        let cause = local.end.get().cloned().unwrap_or_else(|| cause.to_string());
        self.log_line(&local, &format!("the container has ended: {cause}"));
    }

    /// Writes a line into the output of a service or a function.
    pub(crate) fn tell(&self, local: &LocalContainer, text: &str) {
        match local.entry.service() {
            Some(_) => self.log_line(local, text),
            None => local.log.line(Stream::Stderr, None, &format!("embermesh: {text}")),
        }
    }

    pub(crate) fn log_line(&self, local: &LocalContainer, text: &str) {
        let service = ActionId::new(&local.entry.namespace, &local.entry.name);
        self.service_logs.add(service, &local.id, &format!("embermesh: {text}"));
    }
}
