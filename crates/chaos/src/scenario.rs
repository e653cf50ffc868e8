//! The scenario format: the mesh, the workload, the faults and the expectations of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Not;
use std::path::{Path, PathBuf};
use std::time::Duration;

use embermesh_core::Config;
use embermesh_core::schedule::Missed;
use embermesh_node::config::{ByteSize, EngineKind, NodeConfig, nearest};
use embermesh_types::action::KeyValue;
use embermesh_types::service::Service;
use embermesh_types::volume::Volume;
use embermesh_types::{annotations, quantity, text};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::json;

use crate::fault::{Fault, Kind};
use crate::load;

/// The memory limit of an action that names none.
pub const MEMORY_MB: u64 = 128;
/// What each container of a `memory` fault holds. With its headroom, a node charges it about [`MEMORY_MB`].
const BALLAST_MB: u16 = 100;
const TCP_PORT: u16 = 7000;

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
    /// Other ids, as a running mesh has.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ids: Vec<String>,
    pub engine: EngineKind,
    pub secured: bool,
    /// Each node's memory for containers.
    pub memory: String,
    /// Each node's `engine.swap`. Real agents need swap on the host for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub swap: Option<ByteSize>,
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
    /// A file of recorded calls, which replaces `rate` and the actions' weights and run times.
    pub trace: Option<PathBuf>,
    /// The period of a schedule of the first action, which the first node makes.
    pub schedule: Option<Span>,
    /// Which of the ticks that the schedule has missed still fire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<Missed>,
    /// The namespace of actions that name none.
    pub namespace: String,
    /// That namespace's limits, by their names in JSON.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, u64>,
    pub actions: Vec<Action>,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Action {
    pub name: String,
    pub namespace: Option<String>,
    pub concurrency: u32,
    pub memory_mb: u64,
    pub timeout: Span,
    /// The shortest and longest time of a run.
    pub ms: [u64; 2],
    /// How much longer the built-in action takes to start, and how much more memory it holds.
    pub load_ms: Option<u32>,
    pub hold_mb: Option<u16>,
    /// The action's relative frequency.
    pub weight: u32,
    /// Its most containers in the mesh.
    pub instances: Option<u64>,
    /// The only node that may have its containers.
    pub runs_at: Option<String>,
    /// The nodes that get its calls. The default is all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub called_at: Vec<String>,
    /// Its code, as for `action create`. The default is a built-in action that waits, and notes its runs.
    pub file: Option<PathBuf>,
    /// Makes it a service: the command that starts a server in the folder `file`, as for `deploy --run`.
    pub run: Option<String>,
    /// What the calls of that server ask for. The default is `/`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Makes it a service, each of whose calls is a stream that lasts for its run time.
    pub streams: Option<Readers>,
    /// Makes it a service that counts its calls in a volume.
    pub volume: Option<Moves>,
    /// That service is called by TCP.
    #[serde(skip_serializing_if = "Not::not")]
    pub tcp: bool,
    /// Makes it a worker. Each of its calls only looks whether it runs.
    #[serde(skip_serializing_if = "Not::not")]
    pub worker: bool,
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub params: toml::Table,
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    pub annotations: toml::Table,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Moves {
    /// One of so many calls also moves the volume to the node that it is made at. 0 is for none.
    pub move_every: u64,
}

/// The shares of a service's callers that do not simply read their streams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Readers {
    pub hang_up: f64,
    pub stall: f64,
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
    /// The most rounds that may commit although a peer has sent a veto.
    pub lost_warmth: Option<u64>,
    /// The most 202s that may be lost with a data folder.
    pub lost_202s: Option<u64>,
}

/// A duration, written as `1m30s`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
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
        quantity::duration(&text).map(Self).map_err(serde::de::Error::custom)
    }
}

impl Default for Action {
    fn default() -> Self {
        Self {
            name: String::new(),
            namespace: None,
            concurrency: 1,
            memory_mb: MEMORY_MB,
            timeout: Span::ms(60_000),
            ms: [0, 0],
            load_ms: None,
            hold_mb: None,
            weight: 1,
            instances: None,
            runs_at: None,
            called_at: Vec::new(),
            file: None,
            run: None,
            paths: Vec::new(),
            streams: None,
            volume: None,
            tcp: false,
            worker: false,
            params: toml::Table::new(),
            annotations: toml::Table::new(),
        }
    }
}

impl Action {
    /// The namespace of an action from [`Scenario::actions`].
    pub fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or_default()
    }

    pub fn all_annotations(&self) -> Vec<KeyValue> {
        let placed =
            self.runs_at.iter().map(|id| KeyValue::new(annotations::REQUIRE_LABELS, json!([format!("node={id}")])));
        self.annotations.iter().map(|(key, value)| KeyValue::new(key, json!(value))).chain(placed).collect()
    }

    /// What the built-in action gets at its start.
    pub fn init_parameters(&self) -> Vec<KeyValue> {
        let given = [("load_ms", self.load_ms), ("hold_mb", self.hold_mb.map(u32::from))].into_iter();
        given
            .filter_map(|(key, value)| Some(KeyValue { init: true, ..KeyValue::new(key, json!(value?.to_string())) }))
            .collect()
    }

    pub fn is_service(&self) -> bool {
        self.run.is_some() || self.is_own_service()
    }

    /// Whether the run brings its program.
    pub fn is_own_service(&self) -> bool {
        self.streams.is_some() || self.volume.is_some() || self.worker
    }

    pub fn is_own_single(&self) -> bool {
        self.is_own_service() && self.instances.map_or(self.streams.is_none(), |most| most == 1)
    }

    /// The settings of such a service, but for its program.
    pub fn own_service(&self) -> Service {
        let (volume, port) = (self.volume.map(|_| Volume::default()), self.tcp.then_some(TCP_PORT));
        Service { volume, tcp: self.tcp, port, worker: self.worker, ..Service::default() }
    }

    /// Whether the call with this number moves the volume.
    pub fn moves_volume(&self, n: u64) -> bool {
        self.volume.is_some_and(|moves| n.checked_rem(moves.move_every) == Some(0))
    }

    /// The path that the call with this number asks its server for.
    pub fn path_of_call(&self, n: u64) -> &str {
        (n as usize).checked_rem(self.paths.len()).map_or("/", |nth| &self.paths[nth])
    }

    /// Whether the run can tell from notes and answers how often, and for which call, the action ran.
    pub fn is_traceable(&self) -> bool {
        self.file.is_none() && !self.is_service() && !self.annotations.contains_key("idempotent")
    }
}

impl Default for MeshPlan {
    fn default() -> Self {
        Self {
            nodes: 5,
            ids: Vec::new(),
            engine: EngineKind::Process,
            secured: false,
            memory: "1GiB".to_owned(),
            swap: None,
            settings: toml::Table::new(),
        }
    }
}

impl Workload {
    pub(crate) fn action(&self, name: &str) -> Option<&Action> {
        self.actions.iter().find(|action| action.name == name)
    }
}

impl Default for Workload {
    fn default() -> Self {
        let action = |name: &str, concurrency, ms, weight| Action {
            name: name.to_owned(),
            concurrency,
            ms,
            weight,
            ..Action::default()
        };
        Self {
            rate: 30.0,
            blocking: 0.7,
            trace: None,
            schedule: None,
            missed: None,
            namespace: "guest".to_owned(),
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
        Self { healed_within: Span::ms(10_000), successes: 1, failed_share: 0.5, lost_warmth: None, lost_202s: None }
    }
}

impl Scenario {
    /// A run with the default mesh and load, and no faults.
    pub fn calm(duration: Span, seed: u64) -> Self {
        let (mesh, workload, expect, faults) = Default::default();
        Self { duration, seed, mesh, workload, expect, faults }
    }

    /// Reads a file. The paths in it are relative to its folder.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = text::read(path).map_err(|error| format!("the file can't be read: {error}"))?;
        let mut scenario = Self::parse(&text)?;
        scenario.paths().for_each(|own| *own = path.parent().unwrap_or(path).join(&own));
        Ok(scenario)
    }

    /// When the mesh has to begin healing. Without faults that is the end, so that probes warm nothing up.
    pub fn faults_end(&self) -> Span {
        self.faults.iter().map(Fault::ends).max().unwrap_or(self.duration)
    }

    /// How long the mesh may take to put a sick node aside: fifteen probe periods, and the expiry of its permits.
    pub fn noticed_within(&self) -> Span {
        let config = self.agent_config().unwrap_or_default();
        let gossip_interval_us = config.gossip.interval.as_micros() as u64;
        let period_us = Config { gossip_interval_us, ..Config::default() }.probe_period_us();
        Span(15 * Duration::from_micros(period_us) + config.protocol.permit_ttl.max(20 * config.gossip.interval))
    }

    /// Changes one key, such as `workload.rate`, `faults.1.for` or the agents' setting `protocol.ttl`.
    pub fn with(&self, key: &str, value: &str) -> Result<Self, String> {
        let wrong = |why: String| format!("`{key}={value}`: {why}");
        let is_own = ["duration", "seed", "mesh", "workload", "expect", "faults"]
            .contains(&key.split('.').next().unwrap_or(key));
        let mut all = toml::Value::try_from(self).map_err(|error| wrong(error.to_string()))?;
        let mut place = &mut all;
        for part in ["mesh", "settings"].into_iter().filter(|_| !is_own).chain(key.split('.')) {
            place = match place {
                toml::Value::Table(table) => table.entry(part).or_insert(toml::Table::new().into()),
                toml::Value::Array(list) => {
                    let missing = wrong(format!("`{part}` is no number from 1 to {}", list.len()));
                    part.parse::<usize>().ok().and_then(|n| list.get_mut(n.checked_sub(1)?)).ok_or(missing)?
                }
                _ => return Err(wrong(format!("a single value has no key `{part}`"))),
            };
        }
        *place = value.parse().unwrap_or_else(|_| value.into());
        all.try_into().map_err(|error| wrong(with_suggestion(&error)))
    }

    /// Writes out what the scenario leaves open, so that it means the same in a report's folder.
    pub fn complete(mut self) -> Result<Self, String> {
        let ids = self.node_ids();
        for fault in self.faults.iter_mut().filter(|fault| fault.kind == Kind::Message && fault.nodes.is_empty()) {
            fault.nodes.clone_from(&ids);
        }
        for path in self.paths() {
            *path = std::path::absolute(&path).map_err(|error| format!("`{}`: {error}", path.display()))?;
        }
        if let Some(trace) = &self.workload.trace {
            let declared =
                |name: String| self.workload.action(&name).cloned().unwrap_or(Action { name, ..Action::default() });
            self.workload.actions = load::actions_of(trace)?.into_iter().map(declared).collect();
        }
        Ok(self)
    }

    fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.workload.actions.iter_mut().flat_map(|action| &mut action.file).chain(&mut self.workload.trace)
    }

    /// The workload's actions, each with its namespace, and then those with which `memory` faults hold memory.
    pub fn actions(&self) -> Vec<Action> {
        let usual = &self.workload.namespace;
        let own = self
            .workload
            .actions
            .iter()
            .map(|action| Action { namespace: action.namespace.clone().or(Some(usual.clone())), ..action.clone() });
        let is_squeezed =
            |id: &String| self.faults.iter().any(|fault| fault.kind == Kind::Memory && fault.nodes.contains(id));
        let ballast = |id: String| Action {
            name: format!("{}{id}", load::BALLAST),
            namespace: Some(format!("{usual}-ballast")),
            runs_at: Some(id),
            hold_mb: Some(BALLAST_MB),
            ..Action::default()
        };
        own.chain(self.node_ids().into_iter().filter(is_squeezed).map(ballast)).collect()
    }

    pub fn parse(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| {
            let near = suggestion(error.message()).map(|near| format!("did you mean `{near}`?\n")).unwrap_or_default();
            format!("{error}{near}").trim_end().to_owned()
        })
    }

    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(self)
    }

    pub(crate) fn action_of(&self, fault: &Fault) -> Option<&Action> {
        self.workload.action(fault.action.as_deref()?)
    }

    pub fn has_streams(&self) -> bool {
        self.workload.actions.iter().any(|action| action.streams.is_some())
    }

    pub fn node_ids(&self) -> Vec<String> {
        if self.mesh.ids.is_empty() {
            (1..=self.mesh.nodes).map(|n| format!("n{n}")).collect()
        } else {
            self.mesh.ids.clone()
        }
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
            toml::Value::Table(self.agent_settings()).try_into().map_err(|error| wrong(with_suggestion(&error)))?;
        if let Some(own) = ["node", "listen", "engine"].iter().find(|own| self.mesh.settings.contains_key(**own)) {
            return Err(wrong(format!("`{own}` is decided by the run itself: leave it out")));
        }
        config.node.id = "n1".to_owned();
        config.node.data_dir = std::env::temp_dir();
        config.validate().map_err(|e| wrong(e.to_string()))?;
        Ok(config)
    }
}

fn with_suggestion(error: &toml::de::Error) -> String {
    let near = suggestion(error.message()).map(|near| format!("; did you mean `{near}`?"));
    format!("{}{}", error.message(), near.unwrap_or_default())
}

/// Suggests the nearest valid name for an unknown field or variant in serde's message.
fn suggestion(message: &str) -> Option<String> {
    let unknown = ["unknown field", "unknown variant"].iter().any(|what| message.contains(what));
    let mut names = message.split('`').skip(1).step_by(2);
    let wrong = names.next().filter(|_| unknown)?;
    nearest(wrong, names).map(str::to_owned)
}
