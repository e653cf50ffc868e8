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
        let is_strict = self.actions.is_strict();
        let is_secured = self.authenticator.is_some();
        Guards {
            tasks: is_strict.then_some(config.engine.tasks.into()),
            system_calls: is_strict,
            function_network: is_strict && is_secured,
            visitor_address: is_strict,
            private_siblings: is_secured,
            pulled_image: is_strict && is_secured && image.is_some_and(|image| !config.docker.offers_local(image)),
        }
    }

    pub(super) fn may_use_host_network(&self, service: &Service) -> bool {
        service.public || self.authenticator.is_none() || self.context.config().services.host_network
    }

    pub(super) fn network_rule(&self, runtime: Runtime, service: Option<&Service>) -> Rule {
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
            closes_guests: self.actions.is_strict(),
            mesh: Some(identity.mesh_addr().ip()),
            // Version 0.4 ran these commands in the host's network, unless pasta worked. It had no volumes, whose files must
            // not go to a database of the host that answers before the service's own.
            opens_host: !self.actions.is_strict()
                && runtime == Runtime::Service
                && service.is_some_and(|service| service.volume.is_none() && self.may_use_host_network(service)),
            own_port: None,
        }
    }

    /// A function that may reach the host gets rules for its network all the same, if it is confined or in Docker. They close
    /// link-local addresses. TCP services too are reached only with such rules.
    pub(super) fn guard_function_network(&self, spec: &mut ContainerSpec) {
        if spec.service.is_some() || spec.guards.function_network {
            return;
        }
        let is_on_host = spec.image.is_none()
            && self.context.config().engine.kind.has_processes()
            && self.engine.network_refused().is_none();
        let is_on_bridge = spec.runtime == Runtime::Image && !spec.is_outbound;
        let has_tcp_services = || !self.actions.registry().internal_names(&spec.namespace).is_empty();
        if is_on_bridge || is_on_host && (self.authenticator.is_some() || has_tcp_services()) {
            spec.guards.function_network = true;
            spec.rule.opens_host = true;
        }
    }

    pub(crate) fn missing_guards(&self) -> Vec<Problem> {
        let config = self.context.config();
        let mut missing = self.search.problems();
        let mut report = |found: String, mend: &str| missing.push(Problem { found, mend: mend.to_owned() });
        let has_services =
            || config.listen.ingress.is_some() || self.table.read().values().any(|it| it.entry.service().is_some());
        if let Some(why) = self.engine.network_refused()
            && (self.authenticator.is_some() || has_services())
        {
            report(
                format!("containers get no network of their own, so they reach all that this host does: {why}"),
                "see docs/reference/network.md#what-a-host-needs, and restart the agent",
            );
        }
        if self.actions.is_strict() {
            return missing;
        }
        if config.limits.strict.is_none() {
            report(
                "this mesh has had a node before version 0.5, so it lacks the guards on files, threads, system calls, \
                 networks, local images and connections at the ingress"
                    .to_owned(),
                "read what could stop an app in docs/guides/upgrade.md#strict-limits, then set limits.strict = true on every node",
            );
        }
        for excess in self.files.file_excesses() {
            report(
                excess,
                "make the app delete files, or raise engine.files; with limits.strict = true the container would be stopped",
            );
        }
        missing
    }
}
