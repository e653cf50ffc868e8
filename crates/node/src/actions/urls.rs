//! Tells users where this node serves a service.

use embermesh_types::service::{USUAL_CONNECTIONS, USUAL_SLOTS};

use super::Actions;
use super::registry::entity::Action;

impl Actions {
    /// Empty for a function, and on a node without an ingress.
    pub(crate) fn urls(&self, action: &Action) -> Vec<String> {
        let config = self.context.config();
        let Some(ingress) = config.listen.ingress else { return Vec::new() };
        let has_certificates = config.services.certificates.is_some()
            || config.services.acme_directory().is_some()
            || self.membership.peers().find_map(|_, peer| peer.about.orders_certificates.then_some(())).is_some();
        let url = |host: String| {
            let has_tls = has_certificates && !host.ends_with(".localhost");
            match (if has_tls { "https" } else { "http" }, ingress.port()) {
                (scheme @ "https", 443) | (scheme @ "http", 80) => format!("{scheme}://{host}"),
                (scheme, port) => format!("{scheme}://{host}:{port}"),
            }
        };
        action.hosts().into_iter().map(url).collect()
    }

    /// Why a service has no URL here, or why one of them or a published port does not lead to it.
    pub(super) fn url_warnings(&self, action: &Action) -> Vec<String> {
        let (registry, hosts, node) = (self.registry(), action.hosts(), self.context.id());
        let of_ingress = (self.context.config().listen.ingress.is_none() && !hosts.is_empty()).then(|| {
            format!(
                "node {node} has no ingress, so it gives the service no URL: restart its agent with `--ingress 127.0.0.1:8080`. If \
                 `init` or `join` made it, run `embermesh init --ingress 0.0.0.0:8080 && systemctl restart embermesh` on its host"
            )
        });
        let slots = action.limits.concurrency;
        let of_slots = (slots == USUAL_SLOTS && action.published_ports().next().is_some()).then(|| {
format!("each connection to a published port takes one of the service's {slots} slots: give --concurrency {USUAL_CONNECTIONS}")
});
        let lost = hosts
            .iter()
            .filter_map(|host| registry.check_granted(action, host).and(registry.check_free(action, host)).err());
        let check_port =
            |port| registry.check_port_granted(action, port).and(registry.check_port_free(action, port)).err();
        lost.chain(action.published_ports().filter_map(check_port))
            .map(|error| error.to_string())
            .chain(of_ingress)
            .chain(of_slots)
            .collect()
    }
}
