//! Compares the settings that are made on each host, and should be the same on all.

use std::collections::BTreeMap;

use embermesh_proto::v1;
use embermesh_types::mesh_api::Disagreements;

use super::Operations;
use crate::peers::protocol::Feature;

const SECTIONS: [&str; 4] = ["limits", "protocol", "gossip", "journal"];
/// These follow from a host's size, or concern only its own node.
const OWN: [&str; 3] = ["protocol.queue_bytes", "protocol.queue_per_action", "protocol.drain_deadline"];

/// A node's id, and its values by setting.
type Shared = (String, BTreeMap<String, String>);

impl Operations {
    pub(crate) fn shared_settings(&self) -> Shared {
        let (config, mut settings) = (serde_json::to_value(self.context.config()).unwrap_or_default(), BTreeMap::new());
        for section in SECTIONS {
            for (key, value) in config[section].as_object().into_iter().flatten() {
                settings.insert(
                    format!("{section}.{key}"),
                    value.as_str().map_or_else(|| value.to_string(), str::to_owned),
                );
            }
        }
        // These are left out while they are unset, and could then not differ from another node's.
        let copies = if self.membership.check_all_know(Feature::DefaultCopies).is_ok() { "the default" } else { "1" };
        let defaults =
            [("limits.memory_max_mb", "the largest node's"), ("limits.timeout_max", "1h"), ("journal.copies", copies)];
        for (setting, default) in defaults {
            settings.entry(setting.to_owned()).or_insert_with(|| default.to_owned());
        }
        settings.retain(|setting, _| !OWN.contains(&setting.as_str()));
        (self.context.id().to_string(), settings)
    }

    pub(crate) async fn disagreements(&self) -> Disagreements {
        let question = v1::InspectRequest { what: "settings".to_owned(), ..Default::default() };
        let (mut nodes, unanswered) = self.membership.peers().inspect::<Shared>(question).await;
        nodes.push(self.shared_settings());
        nodes.sort();
        let mut found = Disagreements { differing: BTreeMap::new(), unanswered };
        for (node, settings) in nodes {
            for (setting, value) in settings {
                found.differing.entry(setting).or_default().entry(value).or_default().push(node.clone());
            }
        }
        found.differing.retain(|_, values| values.len() > 1);
        found
    }
}
