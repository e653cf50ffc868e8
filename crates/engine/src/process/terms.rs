//! The settings that a container is launched with, and keeps for life. A later agent adopts it only if they still hold.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Isolation;
use super::cgroups::Cgroups;
use super::engine::Shared;
use crate::ContainerSpec;
use crate::guards::StoredGuards;
use crate::network::Rule;

/// The previous release has stored these fields as an array, so their order matters.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Terms {
    /// The paths that are hidden from it, if it is confined.
    hidden: Option<Vec<PathBuf>>,
    isolation: Isolation,
    guards: StoredGuards,
    /// The rule of its own network. For a service that has none: whether it may use the host's.
    network: (Option<Rule>, Option<bool>),
    /// The cgroup of the limit that containers share if they may swap, and whether it lies in a scope of systemd.
    cgroups: (Option<PathBuf>, bool),
    /// A function's URL of the API, and the size of its largest result.
    function: Option<(String, usize)>,
    /// Whether it reaches its host, but no link-local address. The previous release has left those open too.
    #[serde(default)]
    opens_host_safely: bool,
}

impl Terms {
    pub(super) fn of(spec: &ContainerSpec, engine: &Shared) -> Self {
        let has_network = engine.network_refused.is_none() && (spec.service.is_some() || spec.guards.function_network);
        let on_host = spec.service.as_ref().filter(|_| !has_network).map(|service| service.may_use_host_network);
        let shared_cgroup = engine.cgroups.as_ref().and_then(Cgroups::shared).map(Path::to_owned);
        Self {
            hidden: engine.confines.then(|| engine.config.hidden.clone()),
            isolation: engine.isolation,
            guards: StoredGuards::Present(spec.guards),
            network: (has_network.then(|| spec.rule.clone()), on_host),
            cgroups: (shared_cgroup, engine.config.scope.is_some()),
            function: spec.service.is_none().then(|| (engine.config.api_url.clone(), spec.max_result_bytes)),
            opens_host_safely: has_network && spec.rule.opens_host,
        }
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

    /// Whether a container with these terms can be adopted. The node decides about a service that lacks only the guards.
    pub(super) fn fit(mut self, wanted: &Self) -> bool {
        if self.lack_guards() && self.function.is_none() {
            self.guards = wanted.guards;
            self.network = wanted.network.clone();
        }
        self == *wanted
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::Guards;

    /// As the previous release stores a service's terms in a secured mesh.
    const GUARDED: &str = concat!(
        r#"[["/var/lib/embermesh"],"PidNamespace","#,
        r#"{"function_network":true,"private_siblings":true,"pulled_image":false,"system_calls":true,"tasks":1024,"visitor_address":true},"#,
        r#"[{"closes_guests":true,"mesh":"10.0.0.1","node_ports":["0.0.0.0:80"],"opens_host":false,"own_port":null,"reach":["10.0.0.5/32"]},null],"#,
        "[null,true],null]",
    );
    /// The same with `limits.strict = false`.
    const UNGUARDED: &str = concat!(
        r#"[["/var/lib/embermesh"],"PidNamespace","#,
        r#"{"function_network":false,"private_siblings":true,"pulled_image":false,"system_calls":false,"tasks":null,"visitor_address":false},"#,
        r#"[{"closes_guests":false,"mesh":"10.0.0.1","node_ports":["0.0.0.0:80"],"opens_host":true,"own_port":null,"reach":["10.0.0.5/32"]},null],"#,
        "[null,true],null]",
    );

    fn service() -> Terms {
        let rule = Rule {
            reach: vec!["10.0.0.5/32".parse().unwrap()],
            node_ports: vec!["0.0.0.0:80".parse().unwrap()],
            mesh: "10.0.0.1".parse().ok(),
            opens_host: false,
        };
        let guards = Guards { tasks: 1024, function_network: true, private_siblings: true, pulled_image: false };
        Terms {
            hidden: Some(vec!["/var/lib/embermesh".into()]),
            isolation: Isolation::PidNamespace,
            guards: StoredGuards::Present(guards),
            network: (Some(rule), None),
            cgroups: (None, true),
            function: None,
            opens_host_safely: false,
        }
    }

    fn function() -> Terms {
        Terms { function: Some(("http://api".to_owned(), 9)), ..service() }
    }

    fn stored(json: &str) -> Terms {
        Terms::parse(json).unwrap()
    }

    fn stored_of_function(json: &str) -> Terms {
        stored(&json.replace("true],null]", r#"true],["http://api",9]]"#))
    }

    #[test]
    fn the_terms_of_this_release_and_the_previous_one_fit_until_a_setting_changes() {
        for json in [&service().to_json(), GUARDED] {
            assert!(stored(json).fit(&service()) && !stored(json).lack_guards(), "{json}");
            assert!(!stored(json).fit(&Terms { hidden: None, ..service() }), "{json}");
            assert!(!stored(json).fit(&Terms { network: (Some(Rule::default()), None), ..service() }), "{json}");
        }
        assert!(stored_of_function(GUARDED).fit(&function()));
    }

    #[test]
    fn without_guards_only_a_service_whose_other_terms_hold_is_left_to_the_node() {
        assert!(stored(UNGUARDED).lack_guards() && stored(UNGUARDED).fit(&service()));
        assert!(!stored(UNGUARDED).fit(&Terms { hidden: None, ..service() }));
        assert!(!stored_of_function(UNGUARDED).fit(&function()));
    }

    #[test]
    fn a_function_that_reaches_metadata_servers_through_its_open_host_does_not_fit() {
        let mut wanted = Terms { opens_host_safely: true, ..function() };
        wanted.network.0.as_mut().unwrap().opens_host = true;
        assert!(stored(&wanted.to_json()).fit(&wanted));
        assert!(!stored_of_function(&GUARDED.replace(r#""opens_host":false"#, r#""opens_host":true"#)).fit(&wanted));
    }
}
