//! What `docker compose config --format json` prints. Each `other` has the keys that are not known here, so that none is lost.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::{Map, Value};

pub(super) type Keys = Map<String, Value>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    pub(super) name: String,
    pub(super) services: BTreeMap<String, Service>,
    pub(super) networks: BTreeMap<String, Network>,
    pub(super) volumes: BTreeMap<String, Keys>,
    pub(super) secrets: BTreeMap<String, Document>,
    pub(super) configs: BTreeMap<String, Document>,
    #[serde(flatten)]
    pub(super) other: Keys,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) image: Option<String>,
    pub(super) build: Option<Value>,
    pub(super) pull_policy: Option<String>,
    pub(super) entrypoint: Option<Vec<String>>,
    pub(super) command: Option<Vec<String>>,
    /// `None` for a variable without a value.
    pub(super) environment: BTreeMap<String, Option<String>>,
    pub(super) depends_on: BTreeMap<String, Dependency>,
    pub(super) healthcheck: Healthcheck,
    pub(super) restart: Option<String>,
    pub(super) stop_signal: Option<String>,
    pub(super) stop_grace_period: Option<String>,
    pub(super) user: Option<String>,
    pub(super) group_add: Vec<String>,
    pub(super) working_dir: Option<String>,
    pub(super) init: bool,
    pub(super) tty: bool,
    pub(super) stdin_open: bool,
    pub(super) read_only: bool,
    pub(super) volumes: Vec<Volume>,
    pub(super) secrets: Vec<Grant>,
    pub(super) configs: Vec<Grant>,
    pub(super) tmpfs: Vec<String>,
    pub(super) shm_size: Option<Number>,
    pub(super) mem_limit: Option<Number>,
    pub(super) cpus: Option<Number>,
    pub(super) pids_limit: Option<Number>,
    pub(super) ulimits: BTreeMap<String, Ulimit>,
    pub(super) cap_add: Vec<String>,
    pub(super) cap_drop: Vec<String>,
    pub(super) security_opt: Vec<String>,
    pub(super) sysctls: BTreeMap<String, String>,
    pub(super) hostname: Option<String>,
    pub(super) container_name: Option<String>,
    pub(super) links: Vec<String>,
    pub(super) networks: BTreeMap<String, Option<Attachment>>,
    pub(super) network_mode: Option<String>,
    pub(super) extra_hosts: Vec<String>,
    pub(super) dns: Vec<String>,
    pub(super) dns_search: Vec<String>,
    pub(super) ports: Vec<Port>,
    pub(super) expose: Vec<String>,
    pub(super) scale: Option<u64>,
    pub(super) deploy: Deploy,
    #[serde(flatten)]
    pub(super) other: Keys,
}

#[derive(Deserialize)]
pub(super) struct Dependency {
    pub(super) condition: String,
    pub(super) required: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Healthcheck {
    pub(super) test: Vec<String>,
    pub(super) disable: bool,
    pub(super) interval: Option<String>,
    pub(super) timeout: Option<String>,
    pub(super) start_period: Option<String>,
    pub(super) retries: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Volume {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) source: Option<String>,
    pub(super) target: String,
    pub(super) read_only: bool,
    pub(super) volume: VolumeOptions,
    pub(super) tmpfs: TmpfsOptions,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct VolumeOptions {
    pub(super) nocopy: bool,
    pub(super) subpath: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TmpfsOptions {
    pub(super) size: Option<Number>,
    pub(super) mode: Option<Number>,
}

/// A secret or a config.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Document {
    pub(super) file: Option<PathBuf>,
    pub(super) content: Option<String>,
    pub(super) environment: Option<String>,
}

/// A service's use of one.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Grant {
    pub(super) source: String,
    pub(super) target: Option<String>,
    pub(super) uid: Option<Number>,
    pub(super) gid: Option<Number>,
    pub(super) mode: Option<Number>,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Ulimit {
    Both(i64),
    Each {
        #[serde(default)]
        soft: i64,
        #[serde(default)]
        hard: i64,
    },
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Network {
    pub(super) external: bool,
    pub(super) internal: bool,
    pub(super) driver: Option<String>,
    pub(super) enable_ipv6: bool,
    pub(super) ipam: Keys,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Attachment {
    pub(super) aliases: Vec<String>,
    #[serde(flatten)]
    pub(super) other: Keys,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Port {
    pub(super) target: u16,
    pub(super) published: Option<String>,
    pub(super) host_ip: Option<String>,
    pub(super) protocol: Option<String>,
    pub(super) app_protocol: Option<String>,
}

/// Compose itself ignores the other keys of `deploy`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Deploy {
    pub(super) replicas: Option<u64>,
    pub(super) resources: Resources,
    pub(super) restart_policy: Option<RestartPolicy>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Resources {
    pub(super) limits: Limits,
    pub(super) reservations: Keys,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Limits {
    pub(super) memory: Option<Number>,
    pub(super) cpus: Option<Number>,
    pub(super) pids: Option<Number>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RestartPolicy {
    pub(super) condition: Option<String>,
    pub(super) max_attempts: Option<u32>,
}

/// Which of these Compose writes depends on the key and on its version.
#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Number {
    Plain(f64),
    Quoted(String),
}

impl Number {
    pub(super) fn value(&self) -> f64 {
        match self {
            Self::Plain(value) => *value,
            Self::Quoted(text) => text.parse().unwrap_or_default(),
        }
    }

    /// As text, a file's mode is octal.
    pub(super) fn mode(&self) -> u32 {
        match self {
            Self::Plain(value) => *value as u32,
            Self::Quoted(text) => u32::from_str_radix(text, 8).unwrap_or_default(),
        }
    }
}

pub(super) fn parse(json: &[u8]) -> io::Result<Config> {
    let mut config = serde_json::from_slice(json)?;
    unescape(&mut config);
    serde_json::from_value(config)
        .map_err(|error| io::Error::other(format!("the output of Compose is not understood: {error}")))
}

/// Compose writes each `$` as `$$`, so that it could read its own output.
fn unescape(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace("$$", "$"),
        Value::Array(items) => items.iter_mut().for_each(unescape),
        Value::Object(fields) => fields.values_mut().for_each(unescape),
        _ => {}
    }
}
