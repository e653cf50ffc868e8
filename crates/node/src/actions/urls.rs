//! Tells users where this node serves a service.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::Actions;
use super::registry::entity::Action;

impl Actions {
    /// Empty for a function, and on a node without an ingress.
    pub(crate) fn urls(&self, action: &Action) -> Vec<String> {
        let config = self.context.config();
        let Some(ingress) = config.listen.ingress else { return Vec::new() };
        let url = |host: String| {
            let has_tls = config.services.certificates.is_some() && !host.ends_with(".localhost");
            match (if has_tls { "https" } else { "http" }, ingress.port()) {
                (scheme @ "https", 443) | (scheme @ "http", 80) => format!("{scheme}://{host}"),
                (scheme, port) => format!("{scheme}://{host}:{port}"),
            }
        };
        action.hosts().into_iter().map(url).collect()
    }

    /// Why a service has no URL here, or why one of them does not lead to it.
    pub(super) fn url_warnings(&self, action: &Action) -> Vec<String> {
        let (registry, hosts, node) = (self.registry(), action.hosts(), self.context.id());
        let of_ingress = hosts.first().and_then(|own| match self.context.config().listen.ingress {
            None => Some(format!(
                "node {node} has no ingress: start its agent with `--ingress 127.0.0.1:8080`, and call http://{own}:8080"
            )),
            Some(at) if at.ip().is_unspecified() || at.ip() == Ipv4Addr::LOCALHOST || at.ip() == Ipv6Addr::LOCALHOST => None,
            Some(at) => Some(format!(
                "the ingress of node {node} does not listen on localhost: call it as in `curl -H 'Host: {own}' http://{at}`"
            )),
        });
        let lost = hosts
            .iter()
            .filter_map(|host| registry.check_granted(action, host).and(registry.check_free(action, host)).err());
        lost.map(|error| error.to_string()).chain(of_ingress).collect()
    }
}
