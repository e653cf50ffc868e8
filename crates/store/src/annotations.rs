//! The annotations of an activation record. Most are never read, so the usual ones stay numbers until they are written.

use std::ops::Deref;
use std::sync::OnceLock;

use embermesh_core::NodeId;
use embermesh_types::action::KeyValue;
use embermesh_types::json::Json;
use serde::ser::SerializeSeq;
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

#[derive(Debug, Clone, Copy, Serialize)]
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
        let mut list = serializer.serialize_seq(None)?;
        if let Some(usual) = &self.usual {
            add(&mut list, "path", Some(&usual.path))?;
            add(&mut list, "kind", Some(usual.kind))?;
            add(&mut list, "timeout", Some(usual.timed_out))?;
            add(&mut list, "waitTime", Some(usual.wait_ms))?;
            add(&mut list, "limits", Some(usual.limits))?;
            add(&mut list, "memoryUsed", usual.memory_used_mb)?;
            add(&mut list, "initTime", usual.init_ms)?;
            add(&mut list, "served", usual.served)?;
            add(&mut list, "node", usual.node.as_ref().map(NodeId::as_str))?;
            add(&mut list, "revision", Some(&usual.revision))?;
        }
        self.others.iter().try_for_each(|other| list.serialize_element(other))?;
        list.end()
    }
}

fn add<L: SerializeSeq>(list: &mut L, key: &'static str, value: Option<impl Serialize>) -> Result<(), L::Error> {
    #[derive(Serialize)]
    struct Annotation<T> {
        key: &'static str,
        value: T,
    }
    value.map_or(Ok(()), |value| list.serialize_element(&Annotation { key, value }))
}
