//! The annotations of an activation record. Most are never read, so the usual ones stay numbers until they are written.

use std::ops::Deref;
use std::sync::OnceLock;

use embermesh_core::NodeId;
use embermesh_types::action::KeyValue;
use embermesh_types::json::{Json, Template};
use serde::ser::Error as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;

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

    pub fn add(&mut self, key: &str, value: impl Serialize) {
        self.others.push(KeyValue::new(key, Json::of(&value)));
        self.all.take();
    }

    pub(super) fn write(&self, json: &mut Template<'_>) {
        let Some(usual) = &self.usual else {
            json.value("", &self.others);
            return;
        };
        json.text(r#"[{"key":"path","value":"#, &usual.path)
            .plain(r#"},{"key":"kind","value":"#, usual.kind)
            .flag(r#"},{"key":"timeout","value":"#, usual.timed_out)
            .number(r#"},{"key":"waitTime","value":"#, usual.wait_ms)
            .number(r#"},{"key":"limits","value":{"concurrency":"#, usual.limits.concurrency.into())
            .number(r#","logs":"#, usual.limits.logs)
            .number(r#","memory":"#, usual.limits.memory)
            .number(r#","timeout":"#, usual.limits.timeout)
            .literal("}}");
        if let Some(used_mb) = usual.memory_used_mb {
            json.number(r#",{"key":"memoryUsed","value":"#, used_mb.into()).literal("}");
        }
        if let Some(init_ms) = usual.init_ms {
            json.number(r#",{"key":"initTime","value":"#, init_ms).literal("}");
        }
        if let Some(served) = usual.served {
            json.plain(r#",{"key":"served","value":"#, served).literal("}");
        }
        if let Some(node) = &usual.node {
            json.text(r#",{"key":"node","value":"#, node.as_str()).literal("}");
        }
        for other in &self.others {
            json.value(",", other);
        }
        json.literal("]");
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
            Some(_) => self.all.get_or_init(|| Json::of(self).read().unwrap_or_default()),
            None => &self.others,
        }
    }
}

impl Serialize for Annotations {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.usual.is_none() {
            return self.others.serialize(serializer);
        }
        let mut json = Vec::with_capacity(512);
        self.write(&mut Template(&mut json));
        serde_json::from_slice::<&RawValue>(&json).map_err(S::Error::custom)?.serialize(serializer)
    }
}
