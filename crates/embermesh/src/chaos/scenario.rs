//! The scenario format: the mesh, the workload, the faults and the expectations of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use embermesh_node::config::{EngineKind, NodeConfig, nearest};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::cli::values;

/// Everything about one run.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The length of the traffic and of the fault schedule.
    pub duration: Span,
    /// Decides which calls are made where and when.
    #[serde(default)]
    pub seed: u64,
    #[serde(default)]
    pub mesh: MeshPlan,
    #[serde(default)]
    pub workload: Workload,
    #[serde(default)]
    pub expect: Expect,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<Fault>,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct MeshPlan {
    /// The number of nodes. Their ids are n1, n2 and so on.
    pub nodes: u32,
    pub engine: EngineKind,
    /// Each node's memory for containers.
    pub memory: String,
    /// Keys of the agents' configuration. They override the short default times of a run.
    pub settings: toml::Table,
}

/// Open-loop traffic: a call starts on schedule, however long earlier calls take.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Workload {
    /// Calls a second, at all nodes together.
    pub rate: f64,
    /// The share of blocking calls. The others get a 202, and their records are fetched later.
    pub blocking: f64,
    /// The limits of the calls' namespace, by their names in JSON.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, u64>,
    pub actions: Vec<Action>,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Action {
    pub name: String,
    #[serde(default = "one")]
    pub concurrency: u32,
    /// The shortest and longest time of a run.
    pub ms: [u64; 2],
    /// The action's relative frequency.
    #[serde(default = "one")]
    pub weight: u32,
    /// Its most containers in the mesh.
    pub instances: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Expect {
    /// From the end of the last fault until every node serves every action and knows every other.
    pub healed_within: Span,
    /// The minimum number of successful calls.
    pub successes: u64,
    /// Share of calls that may fail, be refused or end unknown.
    pub failed_share: f64,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    pub kind: Kind,
    pub at: Span,
    #[serde(rename = "for")]
    pub lasts: Span,
    pub nodes: Vec<String>,
    /// The other ends of the links. The default is all nodes outside `nodes`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<String>,
    pub way: Option<Way>,
    pub delay: Option<Span>,
    pub loss: Option<f64>,
    pub duplicate: Option<f64>,
    pub ppm: Option<i64>,
    pub how: Option<How>,
}

/// The kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// SIGKILL, and a new start on the same data folder
    Kill,
    /// SIGSTOP for longer than a lease lasts
    Stop,
    /// Links that are cut, one way or both
    Partition,
    /// Links that are slow
    Delay,
    /// Gossip that is lost or duplicated
    Loss,
    /// A container engine that hangs; with Docker also containers killed or paused without the agent's knowledge
    Engine,
    /// A clock that runs fast or slow
    Clock,
    /// A full disk under the data folder; needs root
    Disk,
}

/// The direction of a link fault, as seen from the fault's nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Way {
    Both,
    Send,
    Receive,
}

/// The variants of the `engine` fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum How {
    Stall,
    Kill,
    Pause,
}

/// A duration, written as `1m30s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(pub Duration);

impl Span {
    pub const fn ms(ms: u64) -> Self {
        Self(Duration::from_millis(ms))
    }

    pub fn as_ms(self) -> u64 {
        u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.as_ms();
        if ms.is_multiple_of(1000) { write!(f, "{}s", ms / 1000) } else { write!(f, "{ms}ms") }
    }
}

impl Serialize for Span {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        values::duration(&text).map(Self).map_err(serde::de::Error::custom)
    }
}

fn one() -> u32 {
    1
}

impl Default for MeshPlan {
    fn default() -> Self {
        Self { nodes: 5, engine: EngineKind::Process, memory: "1GiB".to_owned(), settings: toml::Table::new() }
    }
}

impl Default for Workload {
    fn default() -> Self {
        let action = |name: &str, concurrency, ms, weight| Action {
            name: name.to_owned(),
            concurrency,
            ms,
            weight,
            instances: None,
        };
        Self {
            rate: 30.0,
            blocking: 0.7,
            limits: BTreeMap::new(),
            actions: vec![
                action("quick", 1, [2, 20], 3),
                action("shared", 4, [20, 100], 3),
                action("slow", 2, [200, 800], 1),
            ],
        }
    }
}

impl Default for Expect {
    fn default() -> Self {
        Self { healed_within: Span::ms(10_000), successes: 1, failed_share: 0.5 }
    }
}

impl Kind {
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    pub fn is_link_fault(self) -> bool {
        matches!(self, Self::Partition | Self::Delay | Self::Loss)
    }
}

impl Scenario {
    pub fn parse(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| {
            let near = suggestion(error.message()).map(|near| format!("did you mean `{near}`?\n")).unwrap_or_default();
            format!("{error}{near}").trim_end().to_owned()
        })
    }

    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(self)
    }

    pub fn node_ids(&self) -> Vec<String> {
        (1..=self.mesh.nodes).map(|n| format!("n{n}")).collect()
    }

    /// The agents' settings. The default times are short, so that leases and containers turn over often.
    pub fn agent_settings(&self) -> toml::Table {
        let mut settings = toml::toml! {
            [protocol]
            ttl = "1s"
            max_lease_age = "5s"
            window = "300ms"
            max_hold = "3s"
            pause_grace = "1s"
            concurrent_grace = "2s"
            idle_timeout = "4s"
            drain_deadline = "5s"
            permit_ttl = "3s"
            [gossip]
            interval = "100ms"
        };
        for (section, own) in &self.mesh.settings {
            match (settings.get_mut(section), own) {
                (Some(toml::Value::Table(section)), toml::Value::Table(own)) => section.extend(own.clone()),
                _ => {
                    settings.insert(section.clone(), own.clone());
                }
            }
        }
        settings
    }

    /// Parses and validates the agents' settings.
    pub fn agent_config(&self) -> Result<NodeConfig, String> {
        let wrong = |said: String| format!("`mesh.settings`: {said}");
        let mut config: NodeConfig =
            toml::Value::Table(self.agent_settings()).try_into().map_err(|e: toml::de::Error| {
                let near = suggestion(e.message()).map(|near| format!("; did you mean `{near}`?")).unwrap_or_default();
                wrong(format!("{}{near}", e.message()))
            })?;
        if let Some(own) = ["node", "listen", "engine"].iter().find(|own| self.mesh.settings.contains_key(**own)) {
            return Err(wrong(format!("`{own}` is decided by the run itself: leave it out")));
        }
        config.node.id = "n1".to_owned();
        config.node.data_dir = std::env::temp_dir();
        config.validate().map_err(|e| wrong(e.to_string()))?;
        Ok(config)
    }
}

/// Suggests the nearest valid name for an unknown field or variant in serde's message.
fn suggestion(message: &str) -> Option<String> {
    let unknown = ["unknown field", "unknown variant"].iter().any(|what| message.contains(what));
    let mut names = message.split('`').skip(1).step_by(2);
    let wrong = names.next().filter(|_| unknown)?;
    nearest(wrong, names).map(str::to_owned)
}
