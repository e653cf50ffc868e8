//! The guards that depend on a node's settings, or on whether its mesh is secured. All other guards always apply.

use serde::{Deserialize, Serialize};

/// What keeps a container from its neighbours, beyond its memory limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guards {
    /// The most processes and threads together. Docker has its own setting.
    pub tasks: u64,
    /// A function follows the rule for the network, as a service does.
    pub function_network: bool,
    /// Its siblings are not offered on the host's loopback, where others could call them.
    pub private_siblings: bool,
    /// The image that it names must have come from a registry, by a pull of this agent.
    pub pulled_image: bool,
}

/// The guards in the record of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum StoredGuards {
    Present(Guards),
    /// An agent with `limits.strict = false` has stored `null` as the bound on tasks.
    Missing {
        tasks: (),
    },
}

impl StoredGuards {
    pub(crate) fn are_missing(self) -> bool {
        matches!(self, Self::Missing { .. })
    }
}
