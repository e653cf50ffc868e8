//! A service's further ports: those with host names of their own, and those that all nodes with an ingress publish.

use std::fmt;
use std::ops::{Not, RangeInclusive};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::json::Json;
use crate::text::shortened;

const MOST_RANGES: usize = 256;

/// A port in a service's container, written `PORT`, or in a stack `MEMBER:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Endpoint {
    pub member: Option<String>,
    pub port: u16,
}

/// An element of `exec.service.ports`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Port {
    pub at: Endpoint,
    /// It speaks HTTP, and has a name under the service's own.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub web: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Its visitors need a key even if the service is public.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub private: bool,
    /// The port of the nodes that leads to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<u16>,
}

impl Endpoint {
    /// What stands before the service's own name in that of a web port.
    pub fn label(&self) -> String {
        crate::service::as_host_label(&self.to_string())
    }
}

impl Port {
    pub fn new(at: Endpoint) -> Self {
        Self { at, web: false, hosts: Vec::new(), private: false, published: None }
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (member, port) = text.trim().rsplit_once(':').map_or((None, text), |(member, port)| (Some(member), port));
        Ok(Self { member: member.map(str::to_owned), port: number(port)? })
    }
}

impl TryFrom<String> for Endpoint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> Self {
        endpoint.to_string()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.member {
            Some(member) => write!(f, "{member}:{}", self.port),
            None => self.port.fmt(f),
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.web.then(|| if self.private { "private web" } else { "web" }.to_owned());
        let published = self.published.map(|port| format!("published as {port}"));
        let facts = Vec::from_iter(kind.into_iter().chain(self.hosts.iter().cloned()).chain(published));
        if facts.is_empty() { self.at.fmt(f) } else { write!(f, "{} ({})", self.at, facts.join(", ")) }
    }
}

pub fn number(text: &str) -> Result<u16, String> {
    let port = text.trim().parse().ok().filter(|port| *port > 0);
    port.ok_or_else(|| format!("`{}` is no port: give 1 to 65535", shortened(text, 80).escape_debug()))
}

/// Parses `PORT` or `FIRST-LAST`.
pub fn range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number(first)?..=number(last)?;
    if range.is_empty() { Err(format!("`{}` has no ports: write the lower one first", text.trim())) } else { Ok(range) }
}

/// Reads a JSON list of such texts.
pub fn ranges(value: &Json) -> Result<Vec<RangeInclusive<u16>>, String> {
    let list = value.read::<Vec<String>>().filter(|list| list.len() <= MOST_RANGES).ok_or_else(|| {
        format!(
            "{} is no list of up to {MOST_RANGES} ports, such as [\"2222\", \"5000-5009\"]",
            shortened(value.get(), 80)
        )
    })?;
    list.iter().map(|text| range(text)).collect()
}
