//! The annotations of an activation record. Most are never read, so the usual ones stay numbers until they are written.

use std::ops::Deref;
use std::sync::OnceLock;

use embermesh_core::NodeId;
use serde::ser::SerializeSeq;
use serde::{Deserialize, Serialize, Serializer};

use crate::json::Json;
use crate::registry::action::KeyValue;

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
pub(crate) struct UsualAnnotations {
    pub(crate) path: String,
    pub(crate) kind: &'static str,
    pub(crate) timed_out: bool,
    pub(crate) wait_ms: u64,
    pub(crate) limits: RecordedLimits,
    pub(crate) init_ms: Option<u64>,
    pub(crate) served: Option<&'static str>,
    pub(crate) node: Option<NodeId>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct RecordedLimits {
    pub(crate) concurrency: u32,
    pub(crate) logs: u64,
    pub(crate) memory: u64,
    pub(crate) timeout: u64,
}

#[derive(Serialize)]
struct Pair<T> {
    key: &'static str,
    value: T,
}

impl Annotations {
    pub(crate) fn new(usual: UsualAnnotations) -> Self {
        Self { usual: Some(usual), ..Self::default() }
    }

    pub(crate) fn add(&mut self, key: &str, value: impl Serialize) {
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
            list.serialize_element(&Pair { key: "path", value: &usual.path })?;
            list.serialize_element(&Pair { key: "kind", value: usual.kind })?;
            list.serialize_element(&Pair { key: "timeout", value: usual.timed_out })?;
            list.serialize_element(&Pair { key: "waitTime", value: usual.wait_ms })?;
            list.serialize_element(&Pair { key: "limits", value: usual.limits })?;
            if let Some(value) = usual.init_ms {
                list.serialize_element(&Pair { key: "initTime", value })?;
            }
            if let Some(value) = usual.served {
                list.serialize_element(&Pair { key: "served", value })?;
            }
            if let Some(node) = &usual.node {
                list.serialize_element(&Pair { key: "node", value: node.as_str() })?;
            }
        }
        self.others.iter().try_for_each(|other| list.serialize_element(other))?;
        list.end()
    }
}
