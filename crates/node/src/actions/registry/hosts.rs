//! Which service a host name leads to.
//!
//! A TCP service has a name under `.internal` instead, with an address that only its namespace's containers at this node know.
//!
//! Every other server has a name under `.localhost`, and the hosts that it declares within the domains of its namespace. Nodes
//! that are apart may accept two services with one host. Then the first by namespace and name wins, on all nodes alike.

use std::collections::{BTreeMap, HashMap};
use std::iter::successors;
use std::net::Ipv4Addr;
use std::sync::Arc;

use embermesh_engine::network::internal::{NETWORK, Names};
use embermesh_types::ports::Port;
use embermesh_types::service::{Workload, is_host_label, is_in_domain};
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::sync::watch;

use super::entity::{Action, Collected as _, Entity, NamespaceLimits};
use super::known::Known;
use super::{LIMITS_ENTRY, Registry, RegistryError};

#[derive(Debug, Default)]
pub(super) struct Hosts {
    /// The services that declare each host.
    services: HashMap<String, Vec<Arc<Action>>>,
    /// The namespaces that have each domain.
    grants: HashMap<String, Vec<String>>,
    /// The TCP services of each namespace.
    internal: HashMap<String, BTreeMap<Ipv4Addr, Arc<Action>>>,
    internal_changes: watch::Sender<()>,
}

impl Hosts {
    pub(super) fn insert(&mut self, entity: &Entity) {
        for domain in domains(entity).unwrap_or_default() {
            self.grants.entry(domain.clone()).or_default().push(entity.namespace.clone());
        }
        let Some(action) = Action::of(entity) else { return };
        for host in action.hosts() {
            self.services.entry(host).or_default().push(action.clone());
        }
        if action.internal_host().is_some() {
            let others = self.internal.entry(action.namespace.clone()).or_default();
            let free = addresses_for(&action.name).find(|address| !others.contains_key(address));
            others.extend(free.map(|address| (address, action.clone())));
            self.internal_changes.send_replace(());
        }
    }

    pub(super) fn remove(&mut self, entity: &Entity) {
        for domain in domains(entity).unwrap_or_default() {
            retain_at(&mut self.grants, domain, |namespace| *namespace != entity.namespace);
        }
        let Some(action) = Action::of(entity) else { return };
        for host in action.hosts() {
            retain_at(&mut self.services, &host, |other| !Arc::ptr_eq(other, action));
        }
        if let Some(others) = action.internal_host().and_then(|_| self.internal.get_mut(&action.namespace)) {
            others.retain(|_, other| !Arc::ptr_eq(other, action));
            self.internal.retain(|_, services| !services.is_empty());
            self.internal_changes.send_replace(());
        }
    }

    /// Whether the longest granted domain of the host belongs only to other namespaces.
    fn is_foreign(&self, host: &str, namespace: &str) -> bool {
        let mut domains = successors(Some(host), |name| Some(name.split_once('.')?.1));
        domains.find_map(|domain| self.grants.get(domain)).is_some_and(|all| all.iter().all(|other| other != namespace))
    }
}

impl Action {
    /// A service's name under `.localhost`, then those that it declares, and the same for its further web ports. Only an HTTP
    /// server has any.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let Some(service) = self.service().filter(|service| service.workload() == Workload::Http) else {
            return Vec::new();
        };
        let further = service.ports.iter().filter(|port| port.web).flat_map(|port| self.hosts_of(port));
        [self.own_host()].into_iter().chain(service.hosts.iter().cloned()).chain(further).collect()
    }

    /// The further web port that one of its hosts leads to.
    pub(crate) fn port_at(&self, host: &str) -> Option<&Port> {
        self.service()?.ports.iter().find(|port| port.web && self.hosts_of(port).any(|other| other == host))
    }

    fn own_host(&self) -> String {
        Vec::from_iter(self.name.rsplit('/').chain([&*self.namespace, "localhost"]).map(label)).join(".")
    }

    fn hosts_of(&self, port: &Port) -> impl Iterator<Item = String> {
        [format!("{}.{}", port.at.label(), self.own_host())].into_iter().chain(port.hosts.iter().cloned())
    }

    /// How an error names the other service, unless it is this one.
    pub(super) fn rival(&self, other: &Self) -> Option<String> {
        match other.namespace == self.namespace {
            true => (other.name != self.name).then(|| format!("the service `{}`", other.name)),
            false => Some("a service of another namespace".to_owned()),
        }
    }

    /// A TCP service's name.
    pub(crate) fn internal_host(&self) -> Option<String> {
        self.service().filter(|service| service.workload() == Workload::Tcp)?;
        Some(Vec::from_iter(self.name.rsplit('/').chain(["internal"])).join("."))
    }

    /// That name with its port.
    pub(crate) fn internal_addr(&self) -> Option<String> {
        Some(format!("{}:{}", self.internal_host()?, self.service()?.port?))
    }

    /// The host in the node's own requests. Programs that check the host know the first one that they declare.
    pub(crate) fn usual_host(&self) -> String {
        let server = self.service().filter(|service| service.workload() == Workload::Http);
        server.map(|service| service.hosts.first().cloned().unwrap_or_else(|| self.own_host())).unwrap_or_default()
    }

    /// What makes a request of the node look like a visitor's. A program on a domain may redirect all that did not come by TLS.
    pub(crate) fn visitor_headers(&self) -> HeaderMap {
        let host = self.usual_host();
        let scheme = if host.ends_with(".localhost") { "http" } else { "https" };
        let headers = [
            ("host", host.as_str()),
            ("accept", "*/*"),
            ("forwarded", &format!("for=127.0.0.1;host=\"{host}\";proto={scheme}")),
            ("x-forwarded-for", "127.0.0.1"),
            ("x-forwarded-host", host.as_str()),
            ("x-forwarded-proto", scheme),
            ("x-real-ip", "127.0.0.1"),
        ];
        let header = |(name, value)| Some((HeaderName::from_static(name), HeaderValue::from_str(value).ok()?));
        headers.into_iter().filter_map(header).collect()
    }

    fn declared_hosts(&self) -> impl Iterator<Item = &String> {
        self.service().into_iter().flat_map(|service| service.all_hosts())
    }
}

impl Registry {
    /// `host` is in lower case, and has no port.
    pub(crate) fn service_at(&self, host: &str) -> Option<Arc<Action>> {
        let known = self.known.read();
        let granted =
            known.hosts.services.get(host)?.iter().filter(|action| self.check_domain(&known, action, host).is_ok());
        granted.min_by_key(|action| (&action.namespace, &action.name)).cloned()
    }

    pub(crate) fn internal_names(&self, namespace: &str) -> Names {
        let known = self.known.read();
        let services = known.hosts.internal.get(namespace).into_iter().flatten();
        services.filter_map(|(address, service)| Some((*address, service.internal_host()?))).collect()
    }

    pub(crate) fn changes_of_internal_names(&self) -> watch::Receiver<()> {
        self.known.read().hosts.internal_changes.subscribe()
    }

    pub(crate) fn tcp_service_at(&self, namespace: &str, address: Ipv4Addr) -> Option<Arc<Action>> {
        self.known.read().hosts.internal.get(namespace)?.get(&address).cloned()
    }

    /// The service that each host leads to.
    pub(crate) fn served_hosts(&self) -> BTreeMap<String, Arc<Action>> {
        let hosts = Vec::from_iter(self.known.read().hosts.services.keys().cloned());
        hosts.into_iter().filter_map(|host| self.service_at(&host).map(|service| (host, service))).collect()
    }

    /// A sentence for each of these hosts that no longer leads to its service.
    pub(crate) fn changed_hosts(&self, before: BTreeMap<String, Arc<Action>>) -> Vec<String> {
        let name = |service: Arc<Action>| format!("{}/{}", service.namespace, service.name);
        let change = |(host, old): (String, _)| match (name(old), self.service_at(&host).map(name)) {
            (old, None) => Some(format!("this ends the host {host} of service {old}")),
            (old, Some(new)) => (old != new).then(|| format!("this moves the host {host} from service {old} to {new}")),
        };
        before.into_iter().filter_map(change).collect()
    }

    /// A warning that names the hosts which the namespace's services declare outside its domains.
    pub(crate) fn lost_hosts(&self, namespace: &str) -> Option<String> {
        let known = self.known.read();
        let mut lost = Vec::new();
        for action in known.live::<Action>(namespace) {
            let hosts = action.declared_hosts().filter(|host| self.check_domain(&known, action, host).is_err());
            lost.extend(hosts.map(|host| format!("{host} of service {}", action.name)));
        }
        (!lost.is_empty())
            .then(|| format!("these hosts are outside the namespace's domains, and not served: {}", lost.join(", ")))
    }

    pub(crate) fn check_granted(&self, action: &Action, host: &str) -> Result<(), RegistryError> {
        self.check_domain(&self.known.read(), action, host)
    }

    pub(crate) fn check_free(&self, action: &Action, host: &str) -> Result<(), RegistryError> {
        let holder = self.service_at(host).and_then(|other| action.rival(&other));
        holder.map_or(Ok(()), |holder| Err(RegistryError::HostTaken { host: host.to_owned(), holder }))
    }

    /// In an open mesh, a namespace without a list of domains may declare any host outside those of others.
    fn check_domain(&self, known: &Known, action: &Action, host: &str) -> Result<(), RegistryError> {
        if !action.declared_hosts().any(|declared| declared == host) {
            return Ok(());
        }
        let own = known.get(&action.namespace, LIMITS_ENTRY).and_then(domains);
        if !own.map_or(self.keyring.is_none(), |own| own.iter().any(|domain| is_in_domain(host, domain))) {
            return Err(RegistryError::HostNotGranted { host: host.to_owned(), namespace: action.namespace.clone() });
        }
        if known.hosts.is_foreign(host, &action.namespace) {
            return Err(RegistryError::HostTaken {
                host: host.to_owned(),
                holder: "a domain of another namespace".to_owned(),
            });
        }
        Ok(())
    }
}

/// Only these are checked in a change, so that the loss of one host blocks no deployment.
pub(super) fn newly_declared<'a>(action: &'a Action, before: Option<&'a Entity>) -> impl Iterator<Item = &'a String> {
    let old = Vec::from_iter(before.and_then(Action::of).into_iter().flat_map(|before| before.declared_hosts()));
    action.declared_hosts().filter(move |host| !old.contains(host))
}

fn domains(entity: &Entity) -> Option<&[String]> {
    NamespaceLimits::of(entity)?.domains.as_deref()
}

/// Leaves no empty list in the index.
fn retain_at<T>(index: &mut HashMap<String, Vec<T>>, key: &str, stays: impl FnMut(&T) -> bool) {
    let Some(list) = index.get_mut(key) else { return };
    list.retain(stays);
    if list.is_empty() {
        index.remove(key);
    }
}

/// The first is the same after a restart of the agent, since programs keep the addresses that they have looked up.
fn addresses_for(name: &str) -> impl Iterator<Item = Ipv4Addr> {
    let [a, b, c, d, ..] = *blake3::hash(name.as_bytes()).as_bytes();
    let (first, usable) = (u32::from_be_bytes([a, b, c, d]), NETWORK.hostmask().to_bits() - 1);
    (0..usable).map(move |step| Ipv4Addr::from_bits(NETWORK.network().to_bits() + 1 + (first % usable + step) % usable))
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
