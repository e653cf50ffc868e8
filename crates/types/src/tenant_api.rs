//! The JSON of `/mesh/v1/limits` and `/mesh/v1/usage`. It is as stable as [`crate::mesh_api`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::json::Json;

/// The one limit that is a list of labels.
pub const REQUIRE: &str = "require";
/// The list of the domains in which a namespace's services may have hosts.
pub const DOMAINS: &str = "domains";
/// The list of the TCP ports that a namespace's services may publish.
pub const PORTS: &str = "ports";
/// Begins the names of the numbers that only a custom policy reads.
pub const CUSTOM: &str = "x_";

/// The body of `GET`, `PUT` and `POST /mesh/v1/limits/{namespace}`. In a request, `null` removes a limit.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitsBody {
    pub limits: BTreeMap<String, Option<Json>>,
}

/// The answer to a change of limits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LimitsSet {
    pub limits: BTreeMap<String, Option<Json>>,
    /// One for each host that the change has ended or moved, in any namespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// `GET /mesh/v1/limits/{namespace}/use`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LimitsInUse {
    pub namespace: String,
    /// The node that lends its permits.
    pub home: String,
    pub limits: BTreeMap<String, Option<Json>>,
    /// By the names of the limits. For a limit of each node or action, the highest.
    pub used: BTreeMap<String, u64>,
    /// What the mesh can't hold or count.
    pub warnings: Vec<String>,
}

/// `GET /mesh/v1/usage[?since=UNIX_MS]`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// Unix time, rounded down to the periods that nodes keep.
    pub since_ms: u64,
    pub namespaces: BTreeMap<String, Used>,
    /// By namespace, then by action.
    pub actions: UsedBy,
    /// By the node that owned the containers, then by the peer whose calls ran in them.
    pub lent: UsedBy,
    /// By the node that took the calls, then by the peer at which they ran.
    pub borrowed: UsedBy,
    /// The nodes whose figures are missing.
    pub unreachable: Vec<String>,
}

pub type UsedBy = BTreeMap<String, BTreeMap<String, Used>>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Used {
    pub calls: u64,
    pub running_mb_s: f64,
    pub warm_mb_s: f64,
}

impl Used {
    pub fn add(&mut self, more: &Self) {
        self.calls = self.calls.saturating_add(more.calls);
        self.running_mb_s += more.running_mb_s;
        self.warm_mb_s += more.warm_mb_s;
    }
}

impl Usage {
    pub fn add(&mut self, more: &Self) {
        let add_all = |sums: &mut BTreeMap<String, Used>, more: &BTreeMap<String, Used>| {
            more.iter().for_each(|(name, used)| sums.entry(name.clone()).or_default().add(used));
        };
        add_all(&mut self.namespaces, &more.namespaces);
        for (sums, more) in
            [(&mut self.actions, &more.actions), (&mut self.lent, &more.lent), (&mut self.borrowed, &more.borrowed)]
        {
            more.iter().for_each(|(name, used)| add_all(sums.entry(name.clone()).or_default(), used));
        }
    }

    /// Leaves what a key of that namespace may see.
    pub fn keep_only(&mut self, namespace: &str) {
        self.namespaces.retain(|name, _| name == namespace);
        self.actions.retain(|name, _| name == namespace);
        (self.lent, self.borrowed) = Default::default();
    }
}
