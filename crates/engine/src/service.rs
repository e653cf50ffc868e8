//! Services: containers whose program is an ordinary server or a worker. Both engines use these parts.
//!
//! - `server`: one program as the agent sees it: where it listens, whether it is ready, its requests.
//! - `greeting`: asks a database whether it takes clients yet.
//! - `arrivals`: notices bytes for a paused one, and `timeouts` makes the pause count for its timers.
//! - `hurry`: tells when a start is plainly broken, and `error_page` what its server says.
//! - `keeper_lease`: how long a single service may run.
//! - `pool`: the connections to it; `socket` keeps an early answer.

pub(crate) mod arrivals;
mod error_page;
mod greeting;
mod hurry;
pub(crate) mod keeper_lease;
mod pool;
pub(crate) mod server;
mod socket;
#[cfg(test)]
mod tests;
pub(crate) mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use embermesh_http::exec::Command;
use embermesh_types::service::Service;
use embermesh_types::stack::Stack;
pub(crate) use embermesh_types::variables::VOLUME as VOLUME_VARIABLE;
use http::HeaderMap;
use tokio::net::UnixListener;
use tokio::sync::mpsc;

pub use self::hurry::{Hurry, Progress};
pub use self::keeper_lease::KeeperLease;
use crate::UploadedImage;
use crate::bundle::Bundle;
use crate::network::visitor;
use crate::process::volume_link;

/// Begins a line in a service's output that says what its start is waiting for.
pub const NOT_READY: &str = "embermesh: not ready yet: ";
/// Comes before the last lines of a program that has ended.
pub const IT_SAID: &str = "; it said: ";
/// Begins a line that names the members which a deployment has not restarted.
pub const RUN_ON: &str = "embermesh: not restarted: ";
/// `$PORT` in a network of its own, unless the service or its image names another.
pub(crate) const USUAL_PORT: u16 = 8080;
pub(crate) const BUSY_VARIABLE: &str = "EMBERMESH_BUSY";
/// The usual time between SIGTERM and SIGKILL.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Variables that a service has unless it sets them. gunicorn would take a paused worker for a hung one, and kill it.
pub(crate) const USUAL_ENV: [(&str, &str); 3] =
    [("FORWARDED_ALLOW_IPS", visitor::PROXIES), ("GUNICORN_CMD_ARGS", "--timeout=0"), ("PYTHONUNBUFFERED", "1")];

/// The body of a request or a response.
pub type Body = http_body_util::combinators::UnsyncBoxBody<bytes::Bytes, BodyError>;
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;
pub type Work = Box<dyn FnOnce() + Send>;

/// What an engine needs to know about a service.
#[derive(Clone)]
pub struct ServiceSpec {
    pub settings: Arc<Service>,
    /// What makes a readiness check look like a visitor's request, such as `Host`.
    pub visitor: HeaderMap,
    /// An image's variables, with its secrets. A command gets its own with `/init`.
    pub env: Vec<(String, String)>,
    /// Whether a command may listen on a port of the host, if it can't have a network of its own.
    pub may_use_host_network: bool,
    pub volume: Option<VolumeSpec>,
    /// In place of a random one, or the host's. A command gets it only in a network of its own.
    pub host_name: Option<String>,
    pub hurry: Option<Hurry>,
    /// The container is there only for this command, which waits for [`exec`](crate::Services::exec). It has no server, and is
    /// never adopted.
    pub one_off: Option<Command>,
    /// The time between SIGTERM and SIGKILL.
    pub stop_timeout: Duration,
    /// Only a service that must never run twice has one. The engine gives it to the container's keeper.
    pub lease: Option<Arc<KeeperLease>>,
    /// Gets the socket that the program finds in `$EMBERMESH_BUSY`.
    pub busy: mpsc::Sender<UnixListener>,
    pub stack: Option<StackSpec>,
}

/// What an engine needs for the members of a stack. An adoption needs only the model.
#[derive(Debug, Clone)]
pub struct StackSpec {
    /// With the values of its secret texts.
    pub model: Arc<Stack>,
    /// By member.
    pub uploads: BTreeMap<String, UploadedImage>,
    /// The images for which [`Guards::pulled_image`](crate::Guards::pulled_image) holds.
    pub must_be_pulled: BTreeSet<String>,
    pub files: Option<Arc<dyn Bundle>>,
    /// Then all members have to come up. Otherwise the front serves what it can.
    pub is_trial: bool,
}

/// The revision whose trial follows a stack's container.
#[derive(Debug, Clone)]
pub struct Heir {
    /// As in its [`ContainerSpec`](crate::ContainerSpec).
    pub revision: String,
    /// The members that it has just as they are.
    pub unchanged: BTreeSet<String>,
}

/// The folders that outlive a service's container. The engine sees to it that no container of an earlier epoch still has them.
#[derive(Debug, Clone)]
pub struct VolumeSpec {
    pub id: String,
    /// A file that a command's container keeps locked.
    pub lock: PathBuf,
    /// On the host. A command has one.
    pub folders: Vec<PathBuf>,
    /// Where an image has each of them.
    pub paths: Vec<String>,
}

impl VolumeSpec {
    /// `$EMBERMESH_VOLUME`.
    pub fn path_in_container(&self) -> String {
        self.paths.first().cloned().unwrap_or_else(|| volume_link::path_of(self).display().to_string())
    }
}

impl fmt::Debug for ServiceSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceSpec").field("settings", &self.settings).finish_non_exhaustive()
    }
}
