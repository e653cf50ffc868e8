//! The JSON of `GET /mesh/v1/namespaces/{namespace}/requests`: what became of the requests to a service.

use serde::{Deserialize, Serialize};

/// The header in which a server gets a request's id.
pub const ID_HEADER: &str = "x-request-id";
/// A request whose response takes so long to begin is *slow*.
pub const SLOW_US: u64 = 1_000_000;
/// The most requests in one answer.
pub const MOST_LISTED: u32 = 1_000;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Requests {
    /// Newest first.
    pub requests: Vec<RequestView>,
    /// One for each node that did not answer.
    pub errors: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RequestView {
    pub id: String,
    /// Unix time of its arrival.
    pub time_us: u64,
    /// Where it arrived.
    pub node: String,
    pub method: String,
    /// Without the query.
    pub path: String,
    pub status: u16,
    pub answered_by: Answerer,
    /// Left out if the server gave the status, unless its response then broke off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// Until it had a slot, or ended without one.
    pub waited_us: u64,
    /// Left out if it got no slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waited_for: Option<Awaited>,
    /// Until its response began.
    pub took_us: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
}

/// Who gave a request its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Answerer {
    Server,
    Mesh,
    /// The caller left first. The status is 499, as in nginx.
    Nobody,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Awaited {
    Start,
    Resume,
    Slot,
}

impl Answerer {
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Mesh => "mesh",
            Self::Nobody => "nobody",
        }
    }
}

impl Awaited {
    pub fn name(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Resume => "resume",
            Self::Slot => "slot",
        }
    }
}
