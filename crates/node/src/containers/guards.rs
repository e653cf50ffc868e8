//! Says which guards a container gets on this node, and tells the operator which are missing.

use embermesh_engine::network::Rule;
use embermesh_engine::{ContainerSpec, Guards, Runtime};
use embermesh_types::mesh_api::Problem;
use embermesh_types::service::Service;

use super::Containers;
use crate::config::address::connectable;

impl Containers {
    /// `image` is the one that the action names.
    pub(super) fn guards(&self, image: Option<&str>) -> Guards {
        let config = self.context.config();
        let is_secured = self.authenticator.is_some();
        Guards {
            tasks: config.engine.tasks.into(),
            function_network: is_secured,
            private_siblings: is_secured,
            pulled_image: is_secured && image.is_some_and(|image| !config.docker.offers_local(image)),
        }
    }

    pub(super) fn may_use_host_network(&self, service: &Service) -> bool {
        service.public || self.authenticator.is_none() || self.context.config().services.host_network
    }

    pub(super) fn network_rule(&self, runtime: Runtime) -> Rule {
        let config = self.context.config();
        let identity = self.context.identity();
        // Other machines reach this port too.
        let mut node_ports = Vec::from_iter(config.listen.ingress.filter(|ingress| !ingress.ip().is_loopback()));
        // `__OW_API_HOST`, which demands a key.
        if self.authenticator.is_some() && !matches!(runtime, Runtime::Service | Runtime::ServiceImage) {
            node_ports.extend([identity.api_addr(), connectable(config.listen.api)]);
        }
        Rule {
            reach: config.services.reach.clone(),
            node_ports,
            mesh: Some(identity.mesh_addr().ip()),
            opens_host: false,
        }
    }

    /// A function of an open mesh may reach its host. It still gets rules for its network if it is a `blackbox` image, or if its
    /// namespace has TCP services, which are reached only with such rules. They close link-local addresses.
    pub(super) fn guard_function_network(&self, spec: &mut ContainerSpec) {
        if spec.service.is_some() || spec.guards.function_network {
            return;
        }
        let is_on_host = spec.image.is_none()
            && self.context.config().engine.kind.has_processes()
            && self.engine.network_refused().is_none();
        let is_on_bridge = spec.runtime == Runtime::Image && !spec.is_outbound;
        let has_tcp_services = || !self.actions.registry().internal_names(&spec.namespace).is_empty();
        if is_on_bridge || is_on_host && has_tcp_services() {
            spec.guards.function_network = true;
            spec.rule.opens_host = true;
        }
    }

    pub(crate) fn missing_guards(&self) -> Vec<Problem> {
        let config = self.context.config();
        let mut missing = self.search.problems();
        let has_services =
            || config.listen.ingress.is_some() || self.table.read().values().any(|it| it.entry.service().is_some());
        if let Some(why) = self.engine.network_refused()
            && (self.authenticator.is_some() || has_services())
        {
            missing.push(Problem {
                found: format!("containers get no network of their own, so they reach all that this host does: {why}"),
                mend: "see docs/reference/network.md#what-a-host-needs, and restart the agent".to_owned(),
            });
        }
        missing.extend(self.unguarded.problems(&self.table, self.actions.registry()));
        missing
    }
}
