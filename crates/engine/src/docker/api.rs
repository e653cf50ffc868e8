//! Docker API calls, their timeouts, and the classification of their failures.

use std::collections::HashMap;
use std::error::Error as _;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::container::AttachContainerResults;
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerSummary, EventMessage, ImageInspect, Network, SystemInfo,
};
use bollard::query_parameters::{
    AttachContainerOptionsBuilder, CreateContainerOptionsBuilder, EventsOptionsBuilder, InspectContainerOptions,
    InspectImageOptions, ListContainersOptionsBuilder, ListNetworksOptionsBuilder, RemoveContainerOptionsBuilder,
    StartContainerOptions,
};
use bollard::{API_DEFAULT_VERSION, BollardRequest, Docker};
use futures::Stream;
use http::header::{HOST, UPGRADE};
use http::{HeaderValue, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use tokio::time::{Instant, sleep, timeout};

use super::engine_health::EngineHealth;
use super::flavour::Flavour;
use crate::EngineError;

/// Timeout for queries that the engine answers from memory.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a pause or an unpause.
pub(super) const PAUSE: Duration = Duration::from_secs(5);
/// Timeout for a create, a start or a removal.
pub(super) const CHANGE: Duration = Duration::from_secs(30);
/// Poll interval while another call is removing the container.
const REMOVED_POLL: Duration = Duration::from_millis(20);
/// Bollard's own timeout for response headers. Longer than all timeouts here.
const BOLLARD_SECS: u64 = 600;

/// The engine's API, at the version that both sides know.
#[derive(Debug, Clone)]
pub(super) struct Api {
    docker: Arc<RwLock<Docker>>,
    pub(super) health: Arc<EngineHealth>,
    socket: String,
}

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
        let docker = Arc::new(RwLock::new(newest_client(&shown)?));
        let api = Self { docker, health: Arc::default(), socket: shown };
        api.negotiate_version().await?;
        Ok(api)
    }

    /// Negotiates the API version. After an outage, a different engine may be behind the socket.
    pub(super) async fn negotiate_version(&self) -> Result<(), Failure> {
        // A client only ever lowers its version, so a new one negotiates.
        let negotiated = self.within(QUERY_TIMEOUT, newest_client(&self.socket)?.negotiate_version()).await?;
        *self.docker.write() = negotiated;
        Ok(())
    }

    /// The client for one call. Its version also tells it how the engine frames a container's output.
    pub(super) fn docker(&self) -> Docker {
        self.docker.read().clone()
    }

    /// Like [`Self::docker`]. `on_upgrade` sees the connection that is to carry a program's streams, before its request is sent.
    pub(super) fn docker_with(
        &self,
        on_upgrade: impl Fn(BorrowedFd<'_>) + Send + Sync + 'static,
    ) -> Result<Docker, Failure> {
        let shared = Arc::new((self.socket.clone(), on_upgrade));
        let transport = move |mut request: BollardRequest| {
            let shared = shared.clone();
            async move {
                let (socket, on_upgrade) = &*shared;
                let stream = tokio::net::UnixStream::connect(socket).await?;
                if request.headers().contains_key(UPGRADE) {
                    on_upgrade(stream.as_fd());
                }
                *request.uri_mut() = request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
                request.headers_mut().insert(HOST, HeaderValue::from_static("docker"));
                let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
                tokio::spawn(connection.with_upgrades());
                Ok::<_, Error>(sender.send_request(request).await?)
            }
        };
        let version = self.docker().client_version();
        Docker::connect_with_custom_transport(transport, Some("http://docker"), BOLLARD_SECS, &version)
            .map_err(|error| self.failure(&error))
    }

    /// Detects the kind of engine. Assumes a standard Docker installation if the query fails.
    /// With the folder in which the engine keeps its layers.
    pub(super) async fn flavour(&self) -> (Flavour, Option<PathBuf>) {
        let filesystems = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
        let socket_owner = std::fs::metadata(&self.socket).map_or(0, |socket| socket.uid());
        let info = self.within(QUERY_TIMEOUT, self.docker().info()).await.unwrap_or_else(|error| {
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
        self.within(limit, self.docker().ping()).await.map(drop)
    }

    /// The new container's id.
    pub(super) async fn create(&self, name: &str, body: ContainerCreateBody) -> Result<String, Failure> {
        let options = CreateContainerOptionsBuilder::new().name(name).build();
        let created = self.within(CHANGE, self.docker().create_container(Some(options), body)).await;
        self.health.started(&created);
        Ok(created?.id)
    }

    pub(super) async fn start(&self, id: &str) -> Result<(), Failure> {
        let started = self.within(CHANGE, self.docker().start_container(id, None::<StartContainerOptions>)).await;
        self.health.started(&started);
        started.map(drop)
    }

    pub(super) async fn pause(&self, id: &str) -> Result<(), Failure> {
        self.within(PAUSE, self.docker().pause_container(id)).await
    }

    pub(super) async fn unpause(&self, id: &str) -> Result<(), Failure> {
        self.within(PAUSE, self.docker().unpause_container(id)).await
    }

    pub(super) async fn inspect(&self, id: &str) -> Result<ContainerInspectResponse, Failure> {
        self.within(QUERY_TIMEOUT, self.docker().inspect_container(id, None::<InspectContainerOptions>)).await
    }

    pub(super) async fn image(&self, name: &str) -> Result<ImageInspect, Failure> {
        self.within(QUERY_TIMEOUT, self.docker().inspect_image(name, None::<InspectImageOptions>)).await
    }

    /// Kills the container and waits until it is removed. A missing container counts as success.
    pub(super) async fn remove(&self, id: &str) -> Result<(), Failure> {
        let options = RemoveContainerOptionsBuilder::new().force(true).v(true).build();
        match self.within(CHANGE, self.docker().remove_container(id, Some(options))).await {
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
                match self.docker().list_containers(Some(options.clone())).await {
                    // An exiting container is briefly in a Podman-only state, which Bollard can't parse.
                    Err(Error::JsonDataError { .. }) => sleep(REMOVED_POLL).await,
                    listed => return listed,
                }
            }
        };
        self.within(QUERY_TIMEOUT, listing).await
    }

    pub(super) async fn networks(&self, filter: &HashMap<String, Vec<String>>) -> Result<Vec<Network>, Failure> {
        let options = ListNetworksOptionsBuilder::new().filters(filter).build();
        self.within(QUERY_TIMEOUT, self.docker().list_networks(Some(options))).await
    }

    /// Both output streams, from now on.
    pub(super) async fn attach(&self, id: &str) -> Result<AttachContainerResults, Failure> {
        let options = AttachContainerOptionsBuilder::new().stream(true).stdout(true).stderr(true).build();
        self.within(QUERY_TIMEOUT, self.docker().attach_container(id, Some(options))).await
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
        self.docker().events(Some(options))
    }
}

fn newest_client(socket: &str) -> Result<Docker, Failure> {
    Docker::connect_with_unix(socket, BOLLARD_SECS, API_DEFAULT_VERSION).map_err(|error| failure_of(&error, socket))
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
        Error::APIVersionParseError {} => {
            Failure::Refused(format!("what answers at {socket} names no version of Docker's API"))
        }
        Error::InvalidRequestPathError { .. } => Failure::Refused(error.to_string()),
        Error::SocketNotFoundError(_) => unreachable_at(socket, Some(io::ErrorKind::NotFound), "no such file"),
        Error::HyperLegacyError { err } if err.is_connect() => {
            let cause = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>());
            unreachable_at(
                socket,
                cause.map(io::Error::kind),
                &cause.map_or_else(|| err.to_string(), ToString::to_string),
            )
        }
        other => {
            let innermost = causes(other).last().unwrap_or(other);
            Failure::Unknown(format!("the call of the Docker engine at {socket} broke: {innermost}"))
        }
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

fn causes(error: &Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(error.source(), |cause| (*cause).source())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use bollard::container::LogOutput;
    use bollard::query_parameters::LogsOptions;
    use futures::TryStreamExt as _;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    /// An engine that refuses all versions but its own. Like Docker before 1.42, it calls framed output raw.
    async fn serve(listener: UnixListener, minor: Arc<AtomicUsize>) {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut head) = (BufReader::new(stream), String::new());
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
            let (path, minor) = (head.split([' ', '?']).nth(1).unwrap(), minor.load(Relaxed));
            let version = format!(r#"{{"ApiVersion":"1.{minor}"}}"#);
            let (status, kind, body) = match path.strip_prefix(&format!("/v1.{minor}")) {
                None if path == "/version" => (200, "json", &*version),
                Some("/_ping") => (200, "text", "OK"),
                Some("/containers/c/json") => (200, "json", r#"{"Config":{"Tty":false}}"#),
                Some("/containers/c/logs") => (200, "vnd.docker.raw-stream", "\x02\0\0\0\0\0\0\x03hi\n"),
                _ => (400, "json", r#"{"message":"wrong version"}"#),
            };
            let head =
                format!("HTTP/1.1 {status} -\r\ncontent-type: application/{kind}\r\ncontent-length: {}", body.len());
            stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
        }
    }

    async fn connect_to(minor: &Arc<AtomicUsize>) -> (Api, tempfile::TempDir) {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("docker.sock");
        tokio::spawn(serve(UnixListener::bind(&socket).unwrap(), minor.clone()));
        (Api::connect(&socket).await.unwrap(), folder)
    }

    #[tokio::test]
    async fn the_version_follows_the_engine_behind_the_socket_down_and_up() {
        let minor = Arc::new(AtomicUsize::new(45));
        let (api, _folder) = connect_to(&minor).await;
        for next in [41, 50] {
            minor.store(next, Relaxed);
            api.ping(QUERY_TIMEOUT).await.unwrap_err();
            api.clone().negotiate_version().await.unwrap();
            api.ping(QUERY_TIMEOUT).await.unwrap();
        }
    }

    #[tokio::test]
    async fn the_output_of_an_old_engine_loses_its_frames() {
        let (api, _folder) = connect_to(&Arc::new(AtomicUsize::new(41))).await;
        let output: Vec<_> = api.docker().logs("c", None::<LogsOptions>).try_collect().await.unwrap();
        assert_eq!(output, [LogOutput::StdErr { message: "hi\n".into() }]);
    }
}
