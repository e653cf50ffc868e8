//! The settings that a service is started with, and keeps for life. A later agent adopts it only if they still hold.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::ContainerSpec;
use crate::docker::DockerEngineConfig;
use crate::guards::StoredGuards;
use crate::network::Rule;

/// The previous release has stored these fields as an array, so their order matters.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Terms {
    rule: Rule,
    guards: StoredGuards,
    /// The place of a value that only that array has.
    #[serde(default, skip_serializing)]
    unused: IgnoredAny,
    max_processes: u64,
}

impl Terms {
    pub(super) fn of(spec: &ContainerSpec, config: &DockerEngineConfig) -> Self {
        let guards = StoredGuards::Present(spec.guards);
        Self { rule: spec.rule.clone(), guards, unused: IgnoredAny, max_processes: config.max_processes }
    }

    pub(super) fn parse(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }

    pub(super) fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    pub(super) fn lack_guards(&self) -> bool {
        self.guards.are_missing()
    }

    /// Whether a service with these terms can be adopted. The node decides about one that lacks the guards.
    pub(super) fn fit(&self, wanted: &Self) -> bool {
        self == wanted || self.lack_guards()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::Guards;

    /// As the previous release stores them in a secured mesh.
    const GUARDED: &str = concat!(
        r#"[{"closes_guests":true,"mesh":"10.0.0.1","node_ports":["0.0.0.0:80"],"opens_host":false,"own_port":null,"reach":["10.0.0.5/32"]},"#,
        r#"{"function_network":true,"private_siblings":true,"pulled_image":false,"system_calls":true,"tasks":1024,"visitor_address":true},"#,
        "false,1024]",
    );
    /// The same with `limits.strict = false`.
    const UNGUARDED: &str = concat!(
        r#"[{"closes_guests":false,"mesh":"10.0.0.1","node_ports":["0.0.0.0:80"],"opens_host":false,"own_port":null,"reach":["10.0.0.5/32"]},"#,
        r#"{"function_network":false,"private_siblings":true,"pulled_image":false,"system_calls":false,"tasks":null,"visitor_address":false},"#,
        "true,1024]",
    );

    fn wanted() -> Terms {
        let rule = Rule {
            reach: vec!["10.0.0.5/32".parse().unwrap()],
            node_ports: vec!["0.0.0.0:80".parse().unwrap()],
            mesh: "10.0.0.1".parse().ok(),
            opens_host: false,
        };
        let guards = Guards { tasks: 1024, function_network: true, private_siblings: true, pulled_image: false };
        Terms { rule, guards: StoredGuards::Present(guards), unused: IgnoredAny, max_processes: 1024 }
    }

    #[test]
    fn the_terms_of_this_release_and_the_previous_one_fit_until_a_setting_changes() {
        for json in [&wanted().to_json(), GUARDED] {
            let stored = Terms::parse(json).unwrap();
            assert!(stored.fit(&wanted()) && !stored.lack_guards(), "{json}");
            assert!(!stored.fit(&Terms { max_processes: 64, ..wanted() }), "{json}");
            assert!(!stored.fit(&Terms { rule: Rule::default(), ..wanted() }), "{json}");
        }
    }

    #[test]
    fn a_service_without_guards_is_left_to_the_node() {
        let stored = Terms::parse(UNGUARDED).unwrap();
        assert!(stored.lack_guards() && stored.fit(&wanted()));
    }
}
