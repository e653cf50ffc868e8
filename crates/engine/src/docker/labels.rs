//! Names and labels: which containers are this agent's.

use std::collections::HashMap;
use std::time::Duration;

use bollard::models::ContainerSummary;
use serde::{Deserialize, Serialize};

use super::DockerEngineConfig;
use crate::{ContainerSpec, Runtime};

pub(super) const CLUSTER: &str = "embermesh.cluster";
const NODE: &str = "embermesh.node";
const INSTANCE: &str = "embermesh.instance";
const ACTION: &str = "embermesh.action";
const REVISION: &str = "embermesh.revision";
pub(super) const CONTAINER: &str = "embermesh.container";
/// Marks the image built from the running executable.
pub(super) const RUNTIME: &str = "embermesh.runtime";
/// Tells the images that were loaded from uploads apart.
pub(super) const UPLOAD: &str = "embermesh.upload";
/// The instance of the agent that has loaded an image.
pub(super) const UPLOAD_OWNER: &str = "embermesh.upload.instance";
/// Marks a function's container that has a network, with the exceptions of its firewall.
pub(super) const OUTBOUND: &str = "embermesh.outbound";
/// Marks a service's container or a member, with its stop timeout in milliseconds.
pub(super) const STOP_TIMEOUT: &str = "embermesh.stop-timeout";
/// On each container that has a volume, with its id.
pub(super) const VOLUME: &str = "embermesh.volume";
/// On a stack's anchor, members and network, with the path of its cgroup.
pub(super) const STACK: &str = "embermesh.stack";
/// Beside that, the anchor's [`CONTAINER`].
pub(super) const STACK_OF: &str = "embermesh.stack.container";
/// A member's step in the order of its stack.
pub(super) const STEP: &str = "embermesh.stack.step";
/// Marks a bridge that an agent created.
pub(super) const NETWORK: &str = "embermesh.network";
/// Marks isolation check containers, with their agent's instance.
pub(super) const ISOLATION: &str = "embermesh.isolation";

/// Who owns a container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Owner {
    cluster: String,
    node_id: String,
    instance: String,
}

impl Owner {
    pub(super) fn new(config: &DockerEngineConfig) -> Self {
        Self { cluster: config.cluster.clone(), node_id: config.node_id.clone(), instance: config.instance.clone() }
    }

    /// The container's name on the engine.
    pub(super) fn name(&self, id: &str) -> String {
        format!("embermesh-{}-{id}", self.cluster)
    }

    pub(super) fn warden_name(&self, id: &str) -> String {
        format!("{}-network", self.name(id))
    }

    pub(super) fn labels(&self, spec: &ContainerSpec) -> HashMap<String, String> {
        // `node-epoch-n`.
        let epoch = spec.id.rsplit('-').nth(1).unwrap_or_default();
        let action = format!("{}/{}", spec.namespace, spec.action);
        let all = [
            (CLUSTER, self.cluster.as_str()),
            (NODE, &self.node_id),
            (INSTANCE, &self.instance),
            ("embermesh.epoch", epoch),
            (ACTION, &action),
            (REVISION, &spec.revision),
            (CONTAINER, &spec.id),
            // A container inherits the labels of its image.
            (STACK, ""),
        ];
        let known = all.into_iter().filter(|(key, _)| !(spec.is_cell() && [ACTION, REVISION].contains(key)));
        let outbound = outbound(spec).map(|reach| (OUTBOUND.to_owned(), reach));
        let service =
            spec.service.as_ref().map(|it| (STOP_TIMEOUT.to_owned(), it.stop_timeout.as_millis().to_string()));
        known.map(|(key, value)| (key.to_owned(), value.to_owned())).chain(outbound).chain(service).collect()
    }

    /// For each part of the stack that is the container `id`.
    pub(super) fn labels_of_stack(&self, id: &str, cgroup: &str) -> HashMap<String, String> {
        let all = [(CLUSTER, &*self.cluster), (INSTANCE, &self.instance), (STACK, cgroup), (STACK_OF, id)];
        all.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    }

    /// Selects this agent's containers in the engine's listings and events.
    pub(super) fn filter(&self) -> HashMap<String, Vec<String>> {
        filter(INSTANCE, &self.instance)
    }

    /// The container's id, if it belongs to this agent. The name and all owner labels must match, because another
    /// container may carry copies of some labels.
    pub(super) fn own_id(&self, listed: &ContainerSummary) -> Option<String> {
        let labels = listed.labels.as_ref()?;
        let label = |key: &str| labels.get(key).map(String::as_str);
        let id = label(CONTAINER)?;
        let name = format!("/{}", self.name(id));
        let own = label(INSTANCE) == Some(&self.instance)
            && label(CLUSTER) == Some(&self.cluster)
            && label(NODE) == Some(&self.node_id)
            && listed.names.as_ref().is_some_and(|names| names.contains(&name));
        own.then(|| id.to_owned())
    }

    /// `namespace/name` and revision of the container's action.
    pub(super) fn serves(&self, listed: &ContainerSummary) -> Option<(String, String)> {
        let labels = listed.labels.as_ref()?;
        Some((labels.get(ACTION)?.clone(), labels.get(REVISION)?.clone()))
    }
}

/// `None` for a function.
pub(super) fn stop_timeout(listed: &ContainerSummary) -> Option<Duration> {
    listed.labels.as_ref()?.get(STOP_TIMEOUT)?.parse().ok().map(Duration::from_millis)
}

/// The value of [`OUTBOUND`].
pub(super) fn outbound(spec: &ContainerSpec) -> Option<String> {
    let has_firewall = spec.is_outbound || spec.runtime == Runtime::Image && spec.guards.function_network;
    let closed = if spec.rule.opens_host { "link-local" } else { "guests" };
    has_firewall.then(|| format!("{} without {closed}", serde_json::json!(spec.rule.reach)))
}

/// Labels for a container that belongs to the cluster but to no agent.
pub(super) fn cluster_labels(cluster: &str) -> HashMap<String, String> {
    HashMap::from([(CLUSTER.to_owned(), cluster.to_owned())])
}

/// Selects the containers with that label, regardless of their owner.
pub(super) fn filter(label: &str, value: &str) -> HashMap<String, Vec<String>> {
    HashMap::from([("label".to_owned(), vec![format!("{label}={value}")])])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner() -> Owner {
        Owner { cluster: "c".to_owned(), node_id: "n1".to_owned(), instance: "uuid".to_owned() }
    }

    fn listed(name: &str, labels: &[(&str, &str)]) -> ContainerSummary {
        ContainerSummary {
            names: Some(vec![name.to_owned()]),
            labels: Some(labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()),
            ..ContainerSummary::default()
        }
    }

    #[test]
    fn a_container_is_own_only_if_its_name_and_all_labels_say_so() {
        let all = [(CLUSTER, "c"), (NODE, "n1"), (INSTANCE, "uuid"), (CONTAINER, "n1-7-1")];
        assert_eq!(owner().own_id(&listed("/embermesh-c-n1-7-1", &all)), Some("n1-7-1".to_owned()));
        assert_eq!(owner().own_id(&listed("/mine", &all)), None);
        assert_eq!(owner().own_id(&listed("/embermesh-c-n1-7-1", &[])), None);
        for changed in 0..all.len() {
            let mut labels = all;
            labels[changed].1 = "other";
            assert_eq!(owner().own_id(&listed("/embermesh-c-n1-7-1", &labels)), None, "{changed}");
        }
    }
}
