//! An engine's containers by id, and the channel on which it reports on them.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use foldhash::fast::FixedState;
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc;

use crate::allowance::{Lookout, Watchers};
use crate::{EngineError, EngineEvent};

/// Capacity of the event channel. An exit waits when it is full, so none is lost.
const MAX_EVENTS: usize = 64;

/// A container is in the table from before its start until its removal has succeeded.
pub(super) struct ContainerTable<C> {
    state: RwLock<State<C>>,
    events: mpsc::Sender<EngineEvent>,
    receiver: Mutex<Option<mpsc::Receiver<EngineEvent>>>,
    lookout: Lookout,
}

struct State<C> {
    containers: HashMap<Arc<str>, Arc<C>, FixedState>,
    closed: bool,
}

impl<C> ContainerTable<C> {
    pub(super) fn new() -> Self {
        let (events, receiver) = mpsc::channel(MAX_EVENTS);
        let state = RwLock::new(State { containers: HashMap::default(), closed: false });
        Self { state, events, receiver: Mutex::new(Some(receiver)), lookout: Lookout::default() }
    }

    pub(super) fn insert(&self, id: &Arc<str>, container: C) -> Result<Arc<C>, EngineError> {
        let mut state = self.state.write();
        if state.closed {
            return Err(EngineError::shutting_down());
        }
        if state.containers.contains_key(id) {
            return Err(EngineError::Refused(format!("container {id} exists already")));
        }
        let container = Arc::new(container);
        state.containers.insert(id.clone(), container.clone());
        Ok(container)
    }

    pub(super) fn get(&self, id: &str) -> Result<Arc<C>, EngineError> {
        self.state.read().containers.get(id).cloned().ok_or_else(|| EngineError::Unknown(id.to_owned()))
    }

    pub(super) fn contains(&self, id: &str) -> bool {
        self.state.read().containers.contains_key(id)
    }

    pub(super) fn find(&self, matches: impl Fn(&C) -> bool) -> Option<Arc<C>> {
        self.state.read().containers.values().find(|container| matches(container)).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<C>> {
        self.state.read().containers.values().cloned().collect()
    }

    pub(super) fn remove(&self, id: &str) {
        self.state.write().containers.remove(id);
    }

    /// Refuses further containers, and returns the present ones.
    pub(super) fn close(&self) -> Vec<Arc<C>> {
        self.state.write().closed = true;
        self.all()
    }

    /// Reports an exit that nobody requested. Waits while the channel is full.
    pub(super) async fn report_exit(&self, id: &str, reason: String) {
        // Fails only if the node has stopped listening.
        self.events.send(EngineEvent::Died { id: id.to_owned(), reason }).await.ok();
    }

    pub(super) fn watchers(&self) -> Watchers {
        Watchers { events: self.events.clone(), lookout: self.lookout.clone() }
    }

    /// Later calls return `None`.
    pub(super) fn take_events(&self) -> Option<mpsc::Receiver<EngineEvent>> {
        self.receiver.lock().take()
    }
}

impl<C> fmt::Debug for ContainerTable<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.state.read().containers.keys()).finish()
    }
}
