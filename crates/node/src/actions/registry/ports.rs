//! Which service a published TCP port leads to.
//!
//! A service may publish only the ports that an administrator has granted to its namespace, also in an open mesh. As with a
//! host, the first by namespace and name wins if nodes that were apart have accepted two.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_types::ports::Endpoint;
use tokio::sync::watch;

use super::entity::{Action, Collected as _, Entity, NamespaceLimits};
use super::{LIMITS_ENTRY, Registry, RegistryError};

#[derive(Debug, Default)]
pub(super) struct Ports {
    /// The services that publish each port.
    services: BTreeMap<u16, Vec<Arc<Action>>>,
    changes: watch::Sender<()>,
}

impl Ports {
    pub(super) fn insert(&mut self, entity: &Entity) {
        if let Some(action) = Action::of(entity) {
            action.published_ports().for_each(|port| self.services.entry(port).or_default().push(action.clone()));
        }
        self.tell_of(entity);
    }

    pub(super) fn remove(&mut self, entity: &Entity) {
        if let Some(action) = Action::of(entity).filter(|action| action.published_ports().next().is_some()) {
            self.services.values_mut().for_each(|all| all.retain(|other| !Arc::ptr_eq(other, action)));
            self.services.retain(|_, all| !all.is_empty());
        }
        self.tell_of(entity);
    }

    fn tell_of(&self, entity: &Entity) {
        let publishes = Action::of(entity).is_some_and(|action| action.published_ports().next().is_some());
        if publishes || NamespaceLimits::of(entity).is_some() {
            self.changes.send_replace(());
        }
    }
}

impl Action {
    pub(crate) fn published_ports(&self) -> impl Iterator<Item = u16> {
        self.service().into_iter().flat_map(|service| service.published()).map(|(port, _)| port)
    }
}

impl Registry {
    pub(crate) fn published_at(&self, port: u16) -> Option<(Arc<Action>, Endpoint)> {
        let all = self.known.read().ports.services.get(&port)?.clone();
        let granted = all.iter().filter(|action| self.check_port_granted(action, port).is_ok());
        let action = granted.min_by_key(|action| (&action.namespace, &action.name))?;
        let (_, endpoint) = action.service()?.published().find(|(published, _)| *published == port)?;
        Some((action.clone(), endpoint.clone()))
    }

    /// Those that lead to a service.
    pub(crate) fn published_ports(&self) -> Vec<u16> {
        let mut ports = Vec::from_iter(self.known.read().ports.services.keys().copied());
        ports.retain(|port| self.published_at(*port).is_some());
        ports
    }

    pub(crate) fn changes_of_published_ports(&self) -> watch::Receiver<()> {
        self.known.read().ports.changes.subscribe()
    }

    pub(crate) fn check_port_granted(&self, action: &Action, port: u16) -> Result<(), RegistryError> {
        let limits = self.get_as::<NamespaceLimits>(&action.namespace, LIMITS_ENTRY);
        if limits.is_ok_and(|limits| limits.ports.iter().any(|range| range.contains(&port))) {
            return Ok(());
        }
        Err(RegistryError::PortNotGranted { port, namespace: action.namespace.clone() })
    }

    pub(crate) fn check_port_free(&self, action: &Action, port: u16) -> Result<(), RegistryError> {
        let holder = self.published_at(port).and_then(|(other, _)| action.rival(&other));
        holder.map_or(Ok(()), |holder| Err(RegistryError::PortTaken { port, holder }))
    }
}

/// Only these are checked in a change, so that the loss of one port blocks no deployment.
pub(super) fn newly_published<'a>(action: &'a Action, before: Option<&'a Entity>) -> impl Iterator<Item = u16> {
    let before = before.and_then(Action::of);
    action.published_ports().filter(move |port| before.is_none_or(|it| it.published_ports().all(|old| old != *port)))
}
