//! Docker API calls, their timeouts, and the classification of their failures.

use std::collections::HashMap;
use std::error::Error as _;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::container::AttachContainerResults;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, ContainerInspectResponse, ContainerSummary, EventMessage, SystemInfo};
use bollard::query_parameters::{
    AttachContainerOptionsBuilder, CreateContainerOptionsBuilder, EventsOptionsBuilder, InspectContainerOptions,
    ListContainersOptionsBuilder, RemoveContainerOptionsBuilder, StartContainerOptions,
};
use bollard::{API_DEFAULT_VERSION, BollardRequest, Docker};
use futures::Stream;
use hyper::Uri;
use parking_lot::RwLock;
use tokio::time::{Instant, sleep, timeout};

use super::engine_health::EngineHealth;
use super::flavour::Flavour;
use crate::EngineError;

/// Timeout for queries that the engine answers from memory.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a pause or an unpause.
const PAUSE: Duration = Duration::from_secs(5);
/// Timeout for a create, a start or a removal.
pub(super) const CHANGE: Duration = Duration::from_secs(30);
/// Poll interval while another call is removing the container.
const REMOVED_POLL: Duration = Duration::from_millis(20);
/// Bollard's own timeout for response headers. Longer than all timeouts here.
const BOLLARD_SECS: u64 = 600;

/// The engine's API, at the version that both sides know.
#[derive(Debug, Clone)]
pub(super) struct Api {
    pub(super) docker: Docker,
    pub(super) health: Arc<EngineHealth>,
    socket: String,
    version: Version,
}

/// The prefix of each path, such as `/v1.41`.
type Version = Arc<RwLock<String>>;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The target of the call does not exist.
    #[error("{0}")]
    Missing(String),
    /// The target is in the wrong state for the call.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Refused(String),
    /// The request never reached the engine.
    #[error("{0}")]
    Unreachable(String),
    /// The engine may have carried out the request.
    #[error("{0}")]
    Unknown(String),
}

/// Whether an engine answers this user at that socket. Blocks.
pub fn answers(socket: &Path) -> bool {
    let ping = || {
        let mut connection = UnixStream::connect(socket)?;
        connection.set_read_timeout(Some(QUERY_TIMEOUT))?;
        connection.write_all(b"GET /_ping HTTP/1.0\r\n\r\n")?;
        let mut status = [0; b"HTTP/1.0 200".len()];
        connection.read_exact(&mut status).map(|()| status.ends_with(b" 200"))
    };
    ping().unwrap_or(false)
}

impl From<Failure> for EngineError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Unreachable(text) => EngineError::Away(text),
            Failure::Unknown(text) => EngineError::Indeterminate(text),
            other => EngineError::Refused(other.to_string()),
        }
    }
}

impl Api {
    /// Connects and agrees on a version.
    pub(super) async fn connect(socket: &Path) -> Result<Self, Failure> {
        let shown = socket.display().to_string().trim_start_matches("unix://").to_owned();
        if shown.contains("://") {
            return Err(Failure::Refused(format!(
                "`{shown}` is no Unix socket: the agent shares folders and addresses with its containers, so it takes the \
                 engine of its own host. Give that one's socket with docker.socket, or with DOCKER_HOST=unix:///…"
            )));
        }
        let connected = Docker::connect_with_unix(&shown, BOLLARD_SECS, API_DEFAULT_VERSION);
        let version = Version::default();
        let before = version.clone();
        let docker = connected
            .map_err(|error| failure_of(&error, &shown))?
            .with_request_modifier(move |request| versioned(request, &before));
        let api = Self { docker, health: Arc::default(), socket: shown, version };
        api.negotiate_version().await?;
        Ok(api)
    }

    /// Negotiates the API version. After an outage, a different engine may be behind the socket.
    pub(super) async fn negotiate_version(&self) -> Result<(), Failure> {
        let told = self.within(QUERY_TIMEOUT, self.docker.version()).await?;
        let (major, newest) = (API_DEFAULT_VERSION.major_version, API_DEFAULT_VERSION.minor_version);
        let text = told.api_version.unwrap_or_default();
        let minor = text.split_once('.').filter(|(told, _)| *told == major.to_string());
        let minor: Option<usize> = minor.and_then(|(_, minor)| minor.parse().ok());
        let minor = minor.ok_or_else(|| {
            Failure::Refused(format!(
                "what answers at {} has version `{text}` of Docker's API: 1.x is known",
                self.socket
            ))
        })?;
        let version = format!("/v{major}.{}", minor.min(newest));
        *self.version.write() = version;
        Ok(())
    }

    /// Detects the kind of engine. Assumes a standard Docker installation if the query fails.
    /// With the folder in which the engine keeps its layers.
    pub(super) async fn flavour(&self) -> (Flavour, Option<PathBuf>) {
        let filesystems = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
        let socket_owner = std::fs::metadata(&self.socket).map_or(0, |socket| socket.uid());
        let info = self.within(QUERY_TIMEOUT, self.docker.info()).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "the engine's info query failed: assuming a standard Docker installation");
            SystemInfo::default()
        });
        (Flavour::of(&info, &filesystems, socket_owner), info.docker_root_dir.map(PathBuf::from))
    }

    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        match timeout(limit, call).await {
            Ok(outcome) => {
                self.health.answered(began.elapsed(), limit);
                outcome.map_err(|error| self.failure(&error))
            }
            Err(_) => Err(hung(&self.socket, limit)),
        }
    }

    pub(super) fn failure(&self, error: &Error) -> Failure {
        failure_of(error, &self.socket)
    }

    pub(super) async fn ping(&self, limit: Duration) -> Result<(), Failure> {
        self.within(limit, self.docker.ping()).await.map(drop)
    }

    /// The new container's id.
    pub(super) async fn create(&self, name: &str, body: ContainerCreateBody) -> Result<String, Failure> {
        let options = CreateContainerOptionsBuilder::new().name(name).build();
        let created = self.within(CHANGE, self.docker.create_container(Some(options), body)).await;
        self.health.started(&created);
        Ok(created?.id)
    }

    pub(super) async fn start(&self, id: &str) -> Result<(), Failure> {
        let started = self.within(CHANGE, self.docker.start_container(id, None::<StartContainerOptions>)).await;
        self.health.started(&started);
        started
    }

    pub(super) async fn pause(&self, id: &str) -> Result<(), Failure> {
        self.within(PAUSE, self.docker.pause_container(id)).await
    }

    pub(super) async fn unpause(&self, id: &str) -> Result<(), Failure> {
        self.within(PAUSE, self.docker.unpause_container(id)).await
    }

    pub(super) async fn inspect(&self, id: &str) -> Result<ContainerInspectResponse, Failure> {
        self.within(QUERY_TIMEOUT, self.docker.inspect_container(id, None::<InspectContainerOptions>)).await
    }

    /// Kills the container and waits until it is removed. A missing container counts as success.
    pub(super) async fn remove(&self, id: &str) -> Result<(), Failure> {
        let options = RemoveContainerOptionsBuilder::new().force(true).v(true).build();
        match self.within(CHANGE, self.docker.remove_container(id, Some(options))).await {
            Err(Failure::Missing(_)) => Ok(()),
            // Another call is already removing the container.
            Err(Failure::Conflict(text)) => self.gone(id, text).await,
            outcome => outcome,
        }
    }

    async fn gone(&self, id: &str, text: String) -> Result<(), Failure> {
        let deadline = Instant::now() + CHANGE;
        while Instant::now() < deadline {
            if let Err(Failure::Missing(_)) = self.inspect(id).await {
                return Ok(());
            }
            sleep(REMOVED_POLL).await;
        }
        Err(Failure::Unknown(text))
    }

    /// Containers in any state.
    pub(super) async fn list(&self, filter: &HashMap<String, Vec<String>>) -> Result<Vec<ContainerSummary>, Failure> {
        let options = ListContainersOptionsBuilder::new().all(true).filters(filter).build();
        let listing = async {
            loop {
                match self.docker.list_containers(Some(options.clone())).await {
                    // An exiting container is briefly in a Podman-only state, which Bollard can't parse.
                    Err(Error::JsonDataError { .. }) => sleep(REMOVED_POLL).await,
                    listed => return listed,
                }
            }
        };
        self.within(QUERY_TIMEOUT, listing).await
    }

    /// Both output streams, from now on.
    pub(super) async fn attach(&self, id: &str) -> Result<AttachContainerResults, Failure> {
        let options = AttachContainerOptionsBuilder::new().stream(true).stdout(true).stderr(true).build();
        self.within(QUERY_TIMEOUT, self.docker.attach_container(id, Some(options))).await
    }

    /// Streams container events, starting at `since` (Unix time, seconds).
    pub(super) fn events(
        &self,
        filter: &HashMap<String, Vec<String>>,
        since: u64,
    ) -> impl Stream<Item = Result<EventMessage, Error>> + use<> {
        let mut filter = filter.clone();
        // No filter by event name: Podman's filter names differ from the names that it reports.
        filter.insert("type".to_owned(), vec!["container".to_owned()]);
        let options = EventsOptionsBuilder::new().since(&since.to_string()).filters(&filter).build();
        self.docker.events(Some(options))
    }
}

/// Adds the version prefix, which Bollard omits. `/version` and `/_ping` precede negotiation and get no prefix.
fn versioned(mut request: BollardRequest, version: &Version) -> BollardRequest {
    let uri = request.uri();
    if ["/version", "/_ping"].contains(&uri.path()) {
        return request;
    }
    let mut parts = uri.clone().into_parts();
    let path = parts.path_and_query.as_ref().map_or("/", |path| path.as_str());
    let path = format!("{}{path}", version.read());
    parts.path_and_query = path.parse().ok();
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
    request
}

fn hung(socket: &str, limit: Duration) -> Failure {
    Failure::Unknown(format!("the Docker engine at {socket} did not answer within {limit:?}"))
}

fn failure_of(error: &Error, socket: &str) -> Failure {
    let text = |message: &str| format!("the Docker engine refused: {}", message.trim());
    match error {
        Error::DockerResponseServerError { status_code: 404, message } => Failure::Missing(text(message)),
        Error::DockerResponseServerError { status_code: 409, message } => Failure::Conflict(text(message)),
        Error::DockerResponseServerError { message, .. } => Failure::Refused(text(message)),
        // The engine failed after it began to respond, for example on a full disk during a pull.
        Error::DockerStreamError { error } => Failure::Refused(text(error)),
        Error::SocketNotFoundError(_) => unreachable_at(socket, Some(io::ErrorKind::NotFound), "no such file"),
        Error::HyperLegacyError { err } if err.is_connect() => {
            let cause = cause_of(error);
            let kind = cause.as_ref().map(|(kind, _)| *kind);
            unreachable_at(socket, kind, &cause.map_or_else(|| err.to_string(), |(_, text)| text))
        }
        other => Failure::Unknown(format!("the call of the Docker engine at {socket} broke: {}", innermost(other))),
    }
}

fn unreachable_at(socket: &str, kind: Option<io::ErrorKind>, why: &str) -> Failure {
    let advice = match kind {
        Some(io::ErrorKind::PermissionDenied) => "run the agent as root, or as a member of the group `docker`",
        Some(io::ErrorKind::NotFound) => "is Docker installed and running? Give its socket with docker.socket",
        _ => "is Docker running? `service docker start` starts it",
    };
    Failure::Unreachable(format!("the Docker engine at {socket} can't be reached ({why}): {advice}"))
}

fn cause_of(error: &Error) -> Option<(io::ErrorKind, String)> {
    let mut cause = error.source();
    while let Some(error) = cause {
        if let Some(io) = error.downcast_ref::<io::Error>() {
            return Some((io.kind(), io.to_string()));
        }
        cause = error.source();
    }
    None
}

fn innermost(error: &Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = error.to_string();
        cause = error.source();
    }
    text
}
