//! The annotations of an activation record. Most are never read, so the usual ones stay numbers until they are written.

use std::ops::Deref;
use std::sync::OnceLock;

use embermesh_core::NodeId;
use embermesh_types::action::KeyValue;
use embermesh_types::json::{Json, Template};
use serde::{Deserialize, Serialize, Serializer};

/// Reads as a list of keys and values, which is also its JSON.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "Vec<KeyValue>")]
pub struct Annotations {
    usual: Option<UsualAnnotations>,
    others: Vec<KeyValue>,
    /// Both as one list, once that is needed.
    all: OnceLock<Vec<KeyValue>>,
}

#[derive(Debug, Clone)]
pub struct UsualAnnotations {
    pub path: String,
    pub kind: &'static str,
    pub timed_out: bool,
    pub wait_ms: u64,
    pub limits: RecordedLimits,
    pub memory_used_mb: Option<u32>,
    pub init_ms: Option<u64>,
    pub served: Option<&'static str>,
    pub node: Option<NodeId>,
    pub revision: String,
}

#[derive(Debug, Clone, Copy)]
pub struct RecordedLimits {
    pub concurrency: u32,
    pub logs: u64,
    pub memory: u64,
    pub timeout: u64,
}

impl Annotations {
    pub fn new(usual: UsualAnnotations) -> Self {
        Self { usual: Some(usual), ..Self::default() }
    }

    pub fn value(&self, key: &str) -> Option<&Json> {
        self.iter().find(|annotation| annotation.key == key).map(|annotation| &annotation.value)
    }

    pub fn add(&mut self, key: &str, value: impl Serialize) {
        self.others.push(KeyValue::new(key, Json::of(&value)));
        self.all.take();
    }

    pub(crate) fn write(&self, json: &mut Template<'_>) {
        let Some(usual) = &self.usual else {
            json.value("", &self.others);
            return;
        };
        usual.write(json.literal("["));
        for other in &self.others {
            json.value(",", other);
        }
        json.literal("]");
    }
}

impl UsualAnnotations {
    fn write(&self, json: &mut Template<'_>) {
        let Self { path, kind, timed_out, wait_ms, limits, memory_used_mb, init_ms, served, node, revision } = self;
        let RecordedLimits { concurrency, logs, memory, timeout } = limits;
        json.text(r#"{"key":"path","value":"#, path)
            .text(r#"},{"key":"kind","value":"#, kind)
            .value(r#"},{"key":"timeout","value":"#, timed_out)
            .value(r#"},{"key":"waitTime","value":"#, wait_ms)
            .value(r#"},{"key":"limits","value":{"concurrency":"#, concurrency)
            .value(r#","logs":"#, logs)
            .value(r#","memory":"#, memory)
            .value(r#","timeout":"#, timeout)
            .literal("}");
        if let Some(mb) = memory_used_mb {
            json.value(r#"},{"key":"memoryUsed","value":"#, mb);
        }
        if let Some(ms) = init_ms {
            json.value(r#"},{"key":"initTime","value":"#, ms);
        }
        if let Some(served) = served {
            json.text(r#"},{"key":"served","value":"#, served);
        }
        if let Some(node) = node {
            json.text(r#"},{"key":"node","value":"#, node.as_str());
        }
        json.text(r#"},{"key":"revision","value":"#, revision).literal("}");
    }
}

impl From<Vec<KeyValue>> for Annotations {
    fn from(others: Vec<KeyValue>) -> Self {
        Self { others, ..Self::default() }
    }
}

impl Deref for Annotations {
    type Target = [KeyValue];

    fn deref(&self) -> &[KeyValue] {
        match self.usual {
            Some(_) => self.all.get_or_init(|| {
                let mut json = Vec::new();
                self.write(&mut Template(&mut json));
                serde_json::from_slice(&json).unwrap_or_default()
            }),
            None => &self.others,
        }
    }
}

impl Serialize for Annotations {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(serializer)
    }
}
