//! The format of a report: plain files in one folder. A run writes them once, and the checks read them.
//!
//! | file | holds |
//! | --- | --- |
//! | `run.json` | what was run, what was observed of the mesh as a whole, and how large each file is |
//! | `scenario.toml` | the scenario, to be run again |
//! | `faults.jsonl`, `requests.jsonl`, `records.jsonl` | each fault as it was made, each call with its outcome, each record that a node keeps |
//! | `notes.jsonl` | what the actions wrote down when they began and ended |
//! | `NAME.beats.jsonl` | when which process of a single service ran |
//! | `host.jsonl` | with real agents, how busy the host was in each second |
//! | `history/n1.history` … | each node's own event history |
//! | `logs/n1.log` … | each agent's log |
//!
//! [`crate::report`] adds what follows from these.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use embermesh_node::config::EngineKind;
use embermesh_types::event_api::ScheduleView;
use embermesh_types::fault_api::Symptom;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::beats::{self, Beat};
use crate::fault::Kind;
use crate::host::{self, Sample};
use crate::load::Call;
use crate::scenario::{Action, Scenario};

pub const VERSION: u32 = 1;
const RUN: &str = "run.json";
pub const SCENARIO: &str = "scenario.toml";
const FAULTS: &str = "faults.jsonl";
const REQUESTS: &str = "requests.jsonl";
const RECORDS: &str = "records.jsonl";
pub const NOTES: &str = "notes.jsonl";
pub const HISTORIES: &str = "history";
pub const LOGS: &str = "logs";

/// The contents of `run.json`. Times are milliseconds since the traffic began.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Run {
    /// The version of this folder's format.
    pub embermesh_chaos: u32,
    #[serde(default)]
    pub stage: Stage,
    pub began_unix_ms: u64,
    pub nodes: Vec<String>,
    /// The command that repeats the run, if the scenario alone does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub again: Option<String>,
    /// The requested fault kinds that were left out, each with its reason.
    pub left_out: BTreeMap<Kind, String>,
    /// When the last fault had ended.
    pub faults_ended_ms: u64,
    /// When every node was ready and knew every other.
    #[serde(default)]
    pub converged_ms: Option<u64>,
    /// When every node served every action again and knew every other.
    pub healed_ms: Option<u64>,
    /// The remaining problems, if the mesh did not heal.
    pub not_healed: Vec<String>,
    pub calls_ended_ms: u64,
    /// Calls that were still open long after the traffic stopped.
    #[serde(default, rename = "unended")]
    pub open_calls: u64,
    /// Calls that were skipped because too many others were open.
    #[serde(rename = "held_back")]
    pub skipped_calls: u64,
    /// Leases, runs and waiting calls that were there long after the last call.
    pub not_at_rest: Vec<String>,
    /// When the mesh became idle.
    pub at_rest_ms: Option<u64>,
    /// When the run stopped waiting for that.
    #[serde(default)]
    pub waited_until_ms: u64,
    /// Whether the nodes were still working off calls then.
    #[serde(default)]
    pub has_backlog: bool,
    /// The 202s that still waited or ran then.
    #[serde(default)]
    pub owed: u64,
    /// Agents that did not answer or leave in time at the run's end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub late_agents: Vec<String>,
    /// Agents that exited unexpectedly or failed a request.
    #[serde(rename = "agents_astray")]
    pub agent_failures: Vec<String>,
    /// Nodes that did not return their records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent: Vec<String>,
    /// Processes and containers that outlived the mesh.
    pub left_behind: Vec<String>,
    /// Lines of logs in which an agent panicked.
    pub panics: Vec<String>,
    /// The workload's schedule after its creation, and after it was paused at the end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedule: Vec<ScheduleView>,
    /// The size of each other file, in bytes.
    pub files: BTreeMap<String, u64>,
}

/// What a scenario runs on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    #[default]
    OwnAgents,
    RunningMesh,
    Simulator,
}

impl Stage {
    /// Why the actions can't write notes of their runs.
    pub fn lacks_notes(self, scenario: &Scenario) -> Option<&'static str> {
        match self {
            Self::RunningMesh => Some("containers on other hosts can't write notes"),
            Self::OwnAgents if scenario.mesh.engine == EngineKind::Docker => {
                Some("Docker containers can't write notes")
            }
            Self::OwnAgents if scenario.mesh.secured => Some("confined containers can't write notes"),
            _ if !scenario.workload.actions.iter().any(Action::is_traceable) => {
                Some("none of the actions writes notes")
            }
            _ => None,
        }
    }
}

/// One line of `faults.jsonl`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InjectedFault {
    pub kind: Kind,
    pub nodes: Vec<String>,
    pub says: String,
    pub from_ms: u64,
    /// A kill lasts until the restarted agent answers.
    pub to_ms: u64,
    /// Why the fault never struck, or could not be reverted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broken: Option<BrokenServer>,
}

/// What a `server` fault has struck.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BrokenServer {
    pub action: String,
    pub how: Symptom,
    pub container: String,
}

/// One call.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// The call's number, which the action writes into its notes.
    pub n: u64,
    pub node: String,
    pub action: String,
    pub blocking: bool,
    /// The run time that it asked for.
    #[serde(default)]
    pub ms: u64,
    #[serde(default)]
    pub is_probe: bool,
    pub from_ms: u64,
    pub to_ms: u64,
    pub outcome: Outcome,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activation_id: Option<String>,
    /// The error message. For a success, the mismatch between the call and its result, if any.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub said: String,
    /// For a 202, the record as the caller first saw it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<Record>,
}

impl Request {
    pub(crate) fn is_throttled(&self) -> bool {
        self.said.contains("Too many requests in the last minute")
    }

    /// Whether the node has done all that it may for the call.
    pub fn is_served(&self) -> bool {
        self.outcome == Outcome::Answered || self.is_throttled()
    }

    /// A call that has no answer yet.
    pub fn new(n: u64, call: Call, node: &str, action: &str, from_ms: u64) -> Self {
        Self {
            n,
            node: node.to_owned(),
            action: action.to_owned(),
            blocking: call.blocking,
            ms: call.ms,
            is_probe: call.is_probe,
            from_ms,
            to_ms: from_ms,
            outcome: Outcome::Silent,
            activation_id: None,
            said: String::new(),
            seen: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// 200, with the result.
    Answered,
    /// 202.
    Accepted,
    /// The activation has not run and will not run.
    Refused,
    /// The container failed. The activation may have run.
    Failed,
    /// The record says that the activation may or may not have run.
    Indeterminate,
    /// The node could not journal the activation, or confirm its copy. It may still run.
    Unpromised,
    /// The connection failed, so the request was never sent.
    Unreached,
    /// The connection broke.
    Broken,
    /// A stream broke off, and its caller could tell.
    Cut,
    /// A stream ended like a whole one, and was not.
    Garbled,
    /// No answer in time.
    Silent,
    /// The API does not allow this response.
    Odd,
}

/// An activation record of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    pub node: String,
    pub activation_id: String,
    /// OpenWhisk's status code: 0 is a success, 1 and 2 are action errors, 3 is an internal error.
    pub status: u8,
    pub indeterminate: bool,
    pub start_ms: u64,
    pub end_ms: u64,
}

impl Record {
    pub fn is_copy_of(&self, other: &Self) -> bool {
        *other == Self { node: other.node.clone(), ..self.clone() }
    }
}

/// The line that an action writes when a run begins or ends.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Note {
    pub n: u64,
    pub event: String,
    pub activation_id: String,
    pub container: String,
    pub running: u64,
}

/// Everything but the histories.
#[derive(Debug)]
pub struct Evidence {
    pub run: Run,
    pub scenario: Scenario,
    pub faults: Vec<InjectedFault>,
    pub requests: Vec<Request>,
    pub records: Vec<Record>,
    pub notes: Vec<Note>,
    /// By service.
    pub beats: BTreeMap<String, Vec<Beat>>,
    pub host: Vec<Sample>,
}

/// Why a folder can't be written or judged.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    #[error("{path} can't be written: {source}")]
    Write { path: PathBuf, source: io::Error },
    #[error("{path} can't be read: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is not a report of `embermesh chaos run`: it has no {RUN}")]
    NoReport { path: PathBuf },
    #[error("{path} can't be parsed: {why}")]
    Malformed { path: PathBuf, why: String },
    #[error("{path} is of version {version}, this build reads {VERSION}: judge it with the build that wrote it")]
    Version { path: PathBuf, version: u64 },
    #[error("{path} has {found} bytes and had {expected} when it was written: it was cut off or changed since")]
    Truncated { path: PathBuf, expected: u64, found: u64 },
}

impl Evidence {
    /// Writes everything into a folder that has the histories, notes and logs already.
    pub fn write(&mut self, folder: &Path) -> Result<(), ReportError> {
        let scenario = self.scenario.to_toml().map_err(|e| malformed(&folder.join(SCENARIO), e))?;
        write(&folder.join(SCENARIO), scenario.as_bytes())?;
        write_lines(&folder.join(FAULTS), &self.faults)?;
        write_lines(&folder.join(REQUESTS), &self.requests)?;
        write_lines(&folder.join(RECORDS), &self.records)?;
        self.run.embermesh_chaos = VERSION;
        self.run.files = sizes(folder)?;
        write_json(&folder.join(RUN), &self.run)
    }

    pub fn read(folder: &Path) -> Result<Self, ReportError> {
        let path = folder.join(RUN);
        if !path.is_file() {
            return Err(ReportError::NoReport { path: folder.to_owned() });
        }
        let run: serde_json::Value = serde_json::from_slice(&read(&path)?).map_err(|e| malformed(&path, e))?;
        let version = run["embermesh_chaos"].as_u64().unwrap_or(0);
        if version != u64::from(VERSION) {
            return Err(ReportError::Version { path, version });
        }
        let run: Run = serde_json::from_value(run).map_err(|e| malformed(&path, e))?;
        for (name, expected) in &run.files {
            let path = folder.join(name);
            let found = fs::metadata(&path).map_err(|source| ReportError::Read { path: path.clone(), source })?.len();
            if found != *expected {
                return Err(ReportError::Truncated { path, expected: *expected, found });
            }
        }
        let path = folder.join(SCENARIO);
        let scenario = Scenario::parse(&String::from_utf8_lossy(&read(&path)?)).map_err(|e| malformed(&path, e))?;
        let beats_of =
            |action: &Action| Some(read_lines(&beats::file(folder, action)?).map(|all| (action.name.clone(), all)));
        Ok(Self {
            beats: scenario.workload.actions.iter().filter_map(beats_of).collect::<Result<_, _>>()?,
            faults: read_lines(&folder.join(FAULTS))?,
            requests: read_lines(&folder.join(REQUESTS))?,
            records: read_lines(&folder.join(RECORDS))?,
            notes: read_lines(&folder.join(NOTES))?,
            host: host::read(folder)?,
            run,
            scenario,
        })
    }

    /// Of a run in which nothing has happened yet.
    pub fn before(scenario: Scenario) -> Self {
        let (run, faults, requests, records, notes, beats, host) = Default::default();
        Self { run, scenario, faults, requests, records, notes, beats, host }
    }

    /// The run's time at a Unix time.
    pub(crate) fn ms_at(&self, unix_us: u64) -> f64 {
        (unix_us as f64 - self.run.began_unix_ms as f64 * 1000.0) / 1000.0
    }

    pub fn histories(&self, folder: &Path) -> Vec<PathBuf> {
        self.run.nodes.iter().map(|id| folder.join(HISTORIES).join(format!("{id}.history"))).collect()
    }
}

/// The sizes of all files so far.
fn sizes(folder: &Path) -> Result<BTreeMap<String, u64>, ReportError> {
    let mut sizes = BTreeMap::new();
    for below in ["", HISTORIES, LOGS] {
        let path = folder.join(below);
        let failed = |source| ReportError::Read { path: path.clone(), source };
        for entry in fs::read_dir(&path).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let metadata = entry.metadata().map_err(failed)?;
            if metadata.is_file() && entry.file_name() != RUN {
                let name = Path::new(below).join(entry.file_name());
                sizes.insert(name.to_string_lossy().into_owned(), metadata.len());
            }
        }
    }
    Ok(sizes)
}

pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), ReportError> {
    let mut text = serde_json::to_vec_pretty(value).map_err(|e| malformed(path, e))?;
    text.push(b'\n');
    write(path, &text)
}

pub fn write_lines<T: Serialize>(path: &Path, lines: &[T]) -> Result<(), ReportError> {
    let mut text = Vec::new();
    for line in lines {
        serde_json::to_writer(&mut text, line).map_err(|e| malformed(path, e))?;
        text.push(b'\n');
    }
    write(path, &text)
}

pub(crate) fn write_csv<T: Serialize>(path: &Path, rows: impl IntoIterator<Item = T>) -> Result<(), ReportError> {
    let mut table = csv::Writer::from_writer(Vec::new());
    rows.into_iter().try_for_each(|row| table.serialize(row)).map_err(|e| malformed(path, e))?;
    write(path, &table.into_inner().map_err(|e| malformed(path, e))?)
}

pub(crate) fn read_lines<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, ReportError> {
    let text = read(path)?;
    let lines = text.split(|byte| *byte == b'\n').enumerate().filter(|(_, line)| !line.is_empty());
    lines
        .map(|(n, line)| serde_json::from_slice(line).map_err(|e| malformed(path, format!("line {}: {e}", n + 1))))
        .collect()
}

pub(crate) fn write(path: &Path, bytes: &[u8]) -> Result<(), ReportError> {
    fs::write(path, bytes).map_err(|source| ReportError::Write { path: path.to_owned(), source })
}

fn read(path: &Path) -> Result<Vec<u8>, ReportError> {
    fs::read(path).map_err(|source| ReportError::Read { path: path.to_owned(), source })
}

fn malformed(path: &Path, why: impl ToString) -> ReportError {
    ReportError::Malformed { path: path.to_owned(), why: why.to_string() }
}
