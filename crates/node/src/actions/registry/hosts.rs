//! Which service a host name leads to.
//!
//! Every service has a name under `.localhost`, and the hosts that it claims within the domains of its namespace. Nodes
//! that are apart may accept two claims of one host. Then the first by namespace and name wins, on all nodes alike.

use std::collections::HashMap;
use std::sync::Arc;

use embermesh_types::service::{is_host_label, is_in_domain};

use super::entity::{Action, Collected as _, Entity, NamespaceLimits};
use super::known::Known;
use super::{LIMITS_ENTRY, Registry, RegistryError};

/// The services that claim each host.
#[derive(Debug, Default)]
pub(super) struct Hosts(HashMap<String, Vec<Arc<Action>>>);

impl Hosts {
    pub(super) fn insert(&mut self, entity: &Entity) {
        let Some(action) = Action::of(entity) else { return };
        for host in action.hosts() {
            self.0.entry(host).or_default().push(action.clone());
        }
    }

    pub(super) fn remove(&mut self, entity: &Entity) {
        let Some(action) = Action::of(entity) else { return };
        for host in action.hosts() {
            let mut claims = self.0.remove(&host).unwrap_or_default();
            claims.retain(|other| !Arc::ptr_eq(other, action));
            if !claims.is_empty() {
                self.0.insert(host, claims);
            }
        }
    }
}

impl Action {
    /// A service's name under `.localhost`, and then those that it claims. A function has none.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let Some(service) = self.service() else { return Vec::new() };
        let labels = Vec::from_iter(self.name.rsplit('/').chain([&*self.namespace, "localhost"]).map(label));
        [labels.join(".")].into_iter().chain(service.hosts.iter().cloned()).collect()
    }

    fn claims(&self) -> &[String] {
        self.service().map_or(&[], |service| &service.hosts)
    }
}

impl Registry {
    /// `host` is in lower case, and has no port.
    pub(crate) fn service_at(&self, host: &str) -> Option<Arc<Action>> {
        let known = self.read();
        let granted = known.hosts.0.get(host)?.iter().filter(|action| self.is_granted(&known, action, host));
        granted.min_by_key(|action| (&action.namespace, &action.name)).cloned()
    }

    pub(crate) fn check_granted(&self, action: &Action, host: &str) -> Result<(), RegistryError> {
        match self.is_granted(&self.read(), action, host) {
            true => Ok(()),
            false => Err(RegistryError::HostNotGranted { host: host.to_owned(), namespace: action.namespace.clone() }),
        }
    }

    pub(crate) fn check_free(&self, action: &Action, host: &str) -> Result<(), RegistryError> {
        let holder = match self.service_at(host) {
            Some(other) if other.namespace != action.namespace => "a service of another namespace".to_owned(),
            Some(other) if other.name != action.name => format!("the service `{}`", other.name),
            _ => return Ok(()),
        };
        Err(RegistryError::HostTaken { host: host.to_owned(), holder })
    }

    /// In an open mesh, a namespace without a list of domains may claim any host.
    fn is_granted(&self, known: &Known, action: &Action, host: &str) -> bool {
        let limits = known.get(&action.namespace, LIMITS_ENTRY).and_then(NamespaceLimits::of);
        match limits.and_then(|limits| limits.domains.as_ref()) {
            _ if !action.claims().iter().any(|claim| claim == host) => true,
            Some(domains) => domains.iter().any(|domain| is_in_domain(host, domain)),
            None => self.keyring.is_none(),
        }
    }
}

/// Only these are checked in a change, so that the loss of one host blocks no deployment.
pub(super) fn new_claims<'a>(action: &'a Action, before: Option<&'a Entity>) -> impl Iterator<Item = &'a String> {
    let old = before.and_then(Action::of).map_or(&[][..], |before| before.claims());
    action.claims().iter().filter(|host| !old.contains(host))
}

/// A name as one label of a host name. If it has to be respelled, a hash keeps it apart from similar names.
fn label(name: &str) -> String {
    if is_host_label(name) && !name.contains("--") {
        return name.to_owned();
    }
    let letters = String::from_iter(name.chars().filter(char::is_ascii_alphanumeric).take(40)).to_ascii_lowercase();
    // `--` after two letters would mark an international name.
    format!("{letters:0<3}--{}", &blake3::hash(name.as_bytes()).to_hex()[..8])
}
