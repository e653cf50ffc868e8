//! A service's program as the agent sees it.

mod endpoints;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error as _;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use embermesh_host::write_batching::Cohort;
use embermesh_types::ports::Endpoint;
use embermesh_types::service::{Service, Workload};
use futures::FutureExt as _;
use http::header::{CONTENT_LENGTH, HOST, TRANSFER_ENCODING, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, Version};
use hyper::body::Body as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::SetOnce;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::hurry::{self, Hurry};
use super::pool::{Connection, Pool};
use super::{Body, NOT_READY, STOP_TIMEOUT, error_page, greeting};
use crate::logs::{LogSink, Stream};
use crate::network::door::Door;
use crate::network::gateway::Station;
use crate::network::{buffers, internal, listeners, visitor};
use crate::{ContainerSpec, EngineError, MemoryUse};

/// Only a full backlog makes connecting slow.
const CONNECT: Duration = Duration::from_secs(30);
/// Within these bounds, the pause between two checks is a twentieth of the time that the start has taken.
const LEAST_PAUSE: Duration = Duration::from_millis(5);
const MOST_PAUSE: Duration = Duration::from_millis(250);
/// A worker is ready when it has not ended for so long.
const WORKER_SETTLES: Duration = Duration::from_secs(3);
const MOST_NAMED: usize = 8;
/// How long a start is silent about what it waits for, at first and after each line.
const SILENCE: Duration = Duration::from_secs(3);

pub(crate) struct Server {
    settings: Arc<Service>,
    visitor: HeaderMap,
    hurry: Option<Hurry>,
    pub(crate) stop_timeout: Duration,
    /// Its output has told that it is killed.
    is_kill_told: AtomicBool,
    /// Whether connections reach a server in its own network from another address than localhost.
    has_visitor_address: bool,
    place: OnceLock<Place>,
    /// Set once the program is ready.
    address: SetOnce<SocketAddr>,
    pool: Arc<Pool>,
    /// Those of its further web ports.
    other_pools: Mutex<HashMap<Endpoint, Arc<Pool>>>,
    /// Those of a stack's members.
    stations: OnceLock<BTreeMap<String, Arc<Station>>>,
    /// When its present pause took hold.
    frozen_at: Mutex<Option<Instant>>,
    logs: Arc<dyn LogSink>,
    used: Arc<MemoryUse>,
}

/// Where a program is told to listen.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) port: u16,
    /// `None` on the host's network.
    pub(crate) door: Option<Arc<Door>>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum HardStop {
    Late,
    Frozen,
    Deaf,
}

/// What a start has found out about a program.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Reached {
    address: SocketAddr,
    /// Always false. The supervisors that the previous release has started can't read a record without this field.
    #[serde(skip_deserializing)]
    asks_plainly: bool,
}

impl Reached {
    pub(crate) fn port(self) -> u16 {
        self.address.port()
    }
}

/// Why a program is not ready.
struct Unready {
    why: String,
    /// Whether waiting is unlikely to help, unless the program is at work.
    is_wrong: bool,
}

impl Server {
    /// `None` for a function.
    pub(crate) fn of(spec: &ContainerSpec) -> Option<Self> {
        let service = spec.service.as_ref()?;
        let server = Self::new(service.settings.clone(), spec.concurrency as usize, spec.logs.clone());
        Some(Self {
            visitor: service.visitor.clone(),
            hurry: service.hurry.clone(),
            stop_timeout: service.stop_timeout,
            has_visitor_address: match service.settings.workload() {
                // Servers that are installed on a host take only its clients by default, and those in images trust these most.
                Workload::Tcp => service.settings.run.is_none(),
                Workload::Http | Workload::Worker => true,
            },
            used: spec.memory_use.clone(),
            ..server
        })
    }

    pub(super) fn new(settings: Arc<Service>, slots: usize, logs: Arc<dyn LogSink>) -> Self {
        Self {
            settings,
            visitor: HeaderMap::new(),
            hurry: None,
            stop_timeout: STOP_TIMEOUT,
            is_kill_told: AtomicBool::new(false),
            has_visitor_address: false,
            place: OnceLock::new(),
            address: SetOnce::new(),
            pool: Pool::new(slots),
            other_pools: Mutex::default(),
            stations: OnceLock::new(),
            frozen_at: Mutex::default(),
            logs,
            used: Arc::default(),
        }
    }

    pub(crate) fn set_place(&self, place: Place) {
        self.place.get_or_init(|| place);
    }

    pub(crate) fn note_freeze(&self) {
        *self.frozen_at.lock() = Some(Instant::now());
    }

    /// How long it has been frozen, once for each pause.
    pub(crate) fn take_pause(&self) -> Option<Duration> {
        self.frozen_at.lock().take().map(|at| at.elapsed())
    }

    pub(crate) fn port(&self) -> Option<u16> {
        self.place.get().map(|place| place.port)
    }

    /// `None` until the program is ready.
    pub(crate) fn reached(&self) -> Option<Reached> {
        Some(Reached { address: *self.address.get()?, asks_plainly: false })
    }

    /// Takes the program for ready, as an earlier agent has found it.
    pub(crate) fn adopt(&self, Reached { address, .. }: Reached, door: Option<Arc<Door>>) {
        self.set_place(Place { port: address.port(), door });
        self.address.set(address).ok();
    }

    /// Checks the program until it is ready. On the host's network, only the sockets of `processes` count.
    pub(crate) async fn await_readiness(
        &self,
        ended: &SetOnce<String>,
        patience: Duration,
        processes: impl Fn() -> Vec<i32> + Clone + Send + 'static,
    ) -> Result<(), EngineError> {
        let place = self.place.get().ok_or_else(EngineError::starting)?;
        let (began, mut obstacle) = (Instant::now(), "it was not started".to_owned());
        let checks = async {
            let (mut told, mut told_at) = (String::new(), began);
            // Since when it has given only wrong answers, and whether it was just found idle.
            let mut wrong_since = began;
            let mut is_idle = false;
            loop {
                let found = match self.settings.workload() {
                    Workload::Http => self.find_http(place, processes.clone(), &mut obstacle).await,
                    Workload::Tcp => self.find_tcp(place, processes.clone()).await,
                    Workload::Worker => {
                        sleep(WORKER_SETTLES).map(|()| Ok((Ipv4Addr::LOCALHOST, place.port).into())).await
                    }
                };
                let Unready { why, is_wrong } = match found {
                    Ok(address) => return Ok(address),
                    Err(unready) => unready,
                };
                obstacle = why;
                if told != obstacle && told_at.elapsed() >= SILENCE {
                    self.logs.line(Stream::Stderr, None, &format!("{NOT_READY}{obstacle}"));
                    (told, told_at) = (obstacle.clone(), Instant::now());
                }
                if is_wrong && is_idle {
                    return Err("does nothing to get ready, so it was given up (--start-timeout allows more time)");
                }
                let is_due = is_wrong && wrong_since.elapsed() >= hurry::WRONG_FOR;
                is_idle = is_due && self.is_idle(began).await;
                if is_due || !is_wrong {
                    wrong_since = Instant::now();
                }
                sleep((began.elapsed() / 20).clamp(LEAST_PAUSE, MOST_PAUSE)).await;
            }
        };
        let address = tokio::select! {
            biased;
            reason = ended.wait() => return Err(EngineError::Died(reason.clone())),
            address = Box::pin(checks) => address,
            () = self.used.start_timeout(patience).expiry() => Err("was not ready within its --start-timeout"),
        };
        let failed = |how| EngineError::Refused(format!("the program {how}: {obstacle}"));
        self.address.set(address.map_err(failed)?).ok();
        Ok(())
    }

    pub(crate) async fn check_again(&self) -> Result<(), EngineError> {
        let (place, address) = self.place.get().zip(self.address.get()).ok_or_else(EngineError::starting)?;
        match self.settings.workload() {
            // Its members start again by themselves.
            _ if self.settings.stack.is_some() && self.settings.ready.is_none() => return Ok(()),
            Workload::Http => {}
            Workload::Worker => return Ok(()),
            // Some servers count each connection that says nothing against its sender.
            Workload::Tcp => {
                return self.listeners(place, Vec::new).await.map(drop).map_err(|it| EngineError::Refused(it.why));
            }
        }
        let connection = self.connect(place, *address).await.map_err(not_connected)?;
        self.check(connection)
            .await
            .map_err(|Unready { why, .. }| EngineError::Refused(format!("GET {} {why}", self.ready_path())))
    }

    pub(crate) fn tell_of_kill(&self) {
        let text = "embermesh: out of memory: the kernel has killed a process of this container; --memory allows more";
        self.logs.line(Stream::Stderr, None, text);
    }

    /// Writes into the program's output why its removal kills it.
    pub(crate) fn tell_of_hard_stop(&self, why: HardStop) {
        let text = match why {
            HardStop::Late => format!(
                "embermesh: the program is killed, since it has not ended within {:?} of its SIGTERM; --stop-timeout allows more",
                self.stop_timeout
            ),
            HardStop::Frozen => {
                "embermesh: the program is killed without a SIGTERM, since its node lacks the memory to resume it; \
                                 with a --stop-timeout it always gets one"
                    .to_owned()
            }
            HardStop::Deaf => {
                "embermesh: the program is killed at once, since it has no handler for its stop signal".to_owned()
            }
        };
        if !self.is_kill_told.swap(true, Ordering::Relaxed) {
            self.logs.line(Stream::Stderr, None, &text);
        }
    }

    fn was_ready(&self) -> bool {
        self.address.initialized()
    }

    /// An exit before this is the start's to report.
    pub(crate) async fn until_ready(&self) {
        self.address.wait().await;
    }

    pub(crate) async fn request(
        &self,
        ended: &SetOnce<String>,
        request: Request<Body>,
    ) -> Result<Response<Body>, EngineError> {
        static REQUESTS: Cohort = Cohort::new();
        let member = REQUESTS.join();
        member.let_others_catch_up().await;
        self.destination(ended)?;
        let endpoint = request.extensions().get::<Endpoint>().cloned();
        let other_pool = endpoint.as_ref().map(|endpoint| self.pool_of(endpoint));
        let pool = other_pool.as_ref().unwrap_or(&self.pool);
        let mut request = self.framed(request);
        // Each repetition uses up an idle connection.
        loop {
            let (connection, is_new) = match pool.take() {
                Some(connection) => (connection, false),
                None => {
                    let stream = Box::pin(self.reach(ended, endpoint.as_ref())).await?;
                    (Box::pin(self.speak(stream)).await.map_err(not_connected)?, true)
                }
            };
            let mut failure = match pool.send(connection, request).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            request = match failure.take_message() {
                Some(request) if !is_new => request,
                Some(_) => return Err(EngineError::Busy("the program closed a new connection".to_owned())),
                None => return Err(EngineError::Indeterminate(with_cause(failure.error()))),
            };
        }
    }

    pub(crate) async fn open_connection(
        &self,
        ended: &SetOnce<String>,
        endpoint: Option<&Endpoint>,
    ) -> Result<internal::Connection, EngineError> {
        internal::Connection::new(self.reach(ended, endpoint).await?).map_err(not_connected)
    }

    fn destination(&self, ended: &SetOnce<String>) -> Result<(&Place, SocketAddr), EngineError> {
        if let Some(reason) = ended.get() {
            return Err(EngineError::Refused(format!("the container had ended: {reason}")));
        }
        self.place.get().zip(self.address.get().copied()).ok_or_else(EngineError::starting)
    }

    /// A connection that is kept over a pause would be closed at the thaw, under the first request.
    pub(crate) fn close_idle(&self) {
        self.pool.clear();
        self.other_pools.lock().values().for_each(|pool| pool.clear());
    }

    /// Ends the program's own network too.
    pub(crate) fn close(&self) {
        self.close_idle();
        if let Some(Place { door: Some(door), .. }) = self.place.get() {
            door.close();
        }
    }

    /// `obstacle` is what to report if the start times out meanwhile.
    async fn find_http(
        &self,
        place: &Place,
        processes: impl Fn() -> Vec<i32> + Send + 'static,
        obstacle: &mut String,
    ) -> Result<SocketAddr, Unready> {
        let listeners = self.listeners(place, processes).await?;
        let (address, connection) = first_open(&listeners, |address| self.connect(place, address)).await?;
        if !obstacle.starts_with("GET") {
            *obstacle = format!("GET {} got no answer", self.ready_path());
        }
        let checked = self.check(connection).await;
        checked.map(|()| address).map_err(|it| Unready { why: format!("GET {} {}", self.ready_path(), it.why), ..it })
    }

    async fn find_tcp(
        &self,
        place: &Place,
        processes: impl Fn() -> Vec<i32> + Clone + Send + 'static,
    ) -> Result<SocketAddr, Unready> {
        let listeners = self.listeners(place, processes.clone()).await?;
        let keeps_entry_point = self.settings.image_run.as_ref().is_none_or(|run| run.trim_start().starts_with('-'));
        if self.settings.run.is_none()
            && keeps_entry_point
            && listeners.iter().all(|listener| listener.ip().is_loopback())
        {
            let why = "it listens only on localhost, as images do while they set their data up".to_owned();
            return Err(Unready { why, is_wrong: false });
        }
        let (address, stream) = first_open(&listeners, |address| self.dial(place, address)).await?;
        if self.settings.ready.is_none() && greeting::is_refused(place.port, stream, processes).await {
            return Err(Unready { why: "it answers that it is still loading its data".to_owned(), is_wrong: false });
        }
        Ok(address)
    }

    /// Those on the program's port. Never empty.
    async fn listeners(
        &self,
        place: &Place,
        processes: impl Fn() -> Vec<i32> + Send + 'static,
    ) -> Result<Vec<SocketAddr>, Unready> {
        let Place { port, door } = place.clone();
        let front = self.station(None).cloned();
        let listed = spawn_blocking(move || match (front, door) {
            (Some(front), _) => Ok(front.listeners()),
            (None, Some(door)) => door.listeners(),
            (None, None) => listeners::of(processes, port),
        });
        let listed = listed.await.unwrap_or_else(|error| Err(error.into()));
        let listed = listed.map_err(|error| Unready { why: error.to_string(), is_wrong: false })?;
        let on_port = Vec::from_iter(listed.iter().copied().filter(|listener| listener.port() == port));
        if !on_port.is_empty() {
            return Ok(on_port);
        }
        let named = Vec::from_iter(listed.iter().take(MOST_NAMED).map(ToString::to_string)).join(", ");
        let why = match (&self.settings.stack, &place.door) {
            (Some(stack), _) if listed.is_empty() => format!("member {} listens on no port yet", stack.front),
            (Some(stack), _) => {
                let ports = BTreeSet::from_iter(listed.iter().take(MOST_NAMED).map(|at| at.port().to_string()));
                format!(
                    "member {} listens on port {}, but not on {port}",
                    stack.front,
                    Vec::from_iter(ports).join(", ")
                )
            }
            _ if listed.is_empty() => format!("it listens on no port, and $PORT is {port}"),
            (None, Some(_)) => {
                format!("it listens on {named} instead of port {port}: have it use $PORT, or give --port")
            }
            (None, None) => format!("it listens on {named} instead of port {port}: have it use $PORT"),
        };
        Err(Unready { why, is_wrong: !listed.is_empty() })
    }

    /// Watches a start that is in a hurry. A program that waits for memory is not idle.
    async fn is_idle(&self, began: Instant) -> bool {
        let Some(hurry) = self.hurry.as_ref().filter(|hurry| began.elapsed() >= hurry.after) else { return false };
        let stalled = self.used.stalled();
        hurry.finds_program_idle().await && self.used.stalled() == stalled
    }

    fn ready_path(&self) -> &str {
        self.settings.ready.as_deref().unwrap_or("/")
    }

    async fn check(&self, connection: Connection) -> Result<(), Unready> {
        let unanswered = |why| Unready { why, is_wrong: false };
        let request = Request::get(self.ready_path()).header(USER_AGENT, "embermesh-probe");
        let mut request =
            request.body(Body::default()).map_err(|error| unanswered(format!("can't be sent: {error}")))?;
        request.headers_mut().extend(self.visitor.clone());
        let (status, body) = match self.pool.send(connection, self.framed(request)).await {
            Ok(response) => (response.status(), response.into_body()),
            // A gRPC server may reset a request that is no call.
            Err(failure) if self.settings.ready.is_none() && is_reset(failure.error()) => return Ok(()),
            Err(failure) => {
                let cause = with_cause(failure.error());
                return Err(unanswered(format!(
                    "failed ({cause}): it has to speak plain HTTP/1.1, or HTTP/2 with --h2c"
                )));
            }
        };
        let is_ready = if self.settings.ready.is_some() { status.is_success() } else { status.as_u16() < 500 };
        // Callers can cause that status.
        let is_ready = is_ready || (self.was_ready() && status == StatusCode::TOO_MANY_REQUESTS);
        let advice = if self.settings.ready.is_some() { "" } else { "; --ready names the path to ask" };
        if is_ready {
            return Ok(());
        }
        let is_wrong = hurry::is_wrong(status);
        let words = if is_wrong && !self.was_ready() { error_page::first_words(body).await } else { String::new() };
        let quote = if words.is_empty() { words } else { format!(" and says \"{words}\"") };
        Err(Unready { why: format!("answers {status}{quote}{advice}"), is_wrong })
    }

    async fn connect(&self, place: &Place, address: SocketAddr) -> io::Result<Connection> {
        self.speak(self.dial(place, address).await?).await
    }

    async fn speak(&self, stream: TcpStream) -> io::Result<Connection> {
        stream.set_nodelay(true)?;
        timeout(CONNECT, Connection::new(stream, self.settings.h2c)).await?.map_err(io::Error::other)
    }

    async fn dial(&self, place: &Place, address: SocketAddr) -> io::Result<TcpStream> {
        self.dial_as(place, address, self.has_visitor_address).await
    }

    async fn dial_as(&self, place: &Place, address: SocketAddr, is_visitor: bool) -> io::Result<TcpStream> {
        let dial = async {
            let socket = match (self.station(None).cloned(), place.door.clone()) {
                (Some(front), _) => spawn_blocking(move || front.gateway.socket()).await??,
                (None, Some(door)) => spawn_blocking(move || door.socket(address)).await??,
                (None, None) if address.is_ipv4() => TcpSocket::new_v4()?,
                (None, None) => TcpSocket::new_v6()?,
            };
            if place.door.is_some() && is_visitor {
                visitor::bind(&socket, address)?;
            }
            buffers::limit_received(&socket)?;
            socket.connect(address).await
        };
        timeout(CONNECT, dial).await?
    }

    /// Gives the request the form of the program's protocol.
    fn framed(&self, request: Request<Body>) -> Request<Body> {
        let (mut head, body) = request.into_parts();
        head.version = if self.settings.h2c { Version::HTTP_2 } else { Version::HTTP_11 };
        if self.settings.h2c {
            let host = head.headers.remove(HOST);
            let uri =
                Uri::builder().scheme("http").authority(host.as_ref().map_or(&b"localhost"[..], HeaderValue::as_bytes));
            let uri = uri.path_and_query(head.uri.path_and_query().map_or("/", |path| path.as_str())).build();
            head.uri = uri.unwrap_or(head.uri);
        } else if !body.is_end_stream()
            && body.size_hint().exact().is_none()
            && !head.headers.contains_key(CONTENT_LENGTH)
        {
            // Otherwise hyper would leave out the body of a GET.
            head.headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        Request::from_parts(head, body)
    }
}

/// The first address of these listeners that takes a connection.
async fn first_open<T, F: Future<Output = io::Result<T>>>(
    listeners: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> Result<(SocketAddr, T), Unready> {
    let mut why = String::new();
    for listener in listeners {
        let ips: &[IpAddr] = match listener.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => &[Ipv4Addr::LOCALHOST.into()],
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => &[Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()],
            ip => &[ip],
        };
        for ip in ips {
            let address = SocketAddr::new(*ip, listener.port());
            match connect(address).await {
                Ok(connection) => return Ok((address, connection)),
                Err(error) => why = format!("it takes no connection on {listener}: {error}"),
            }
        }
    }
    Err(Unready { why, is_wrong: true })
}

/// A shortage of ports, files or backlog is no reason to give the container up.
fn not_connected(error: io::Error) -> EngineError {
    let text = format!("no connection to the program: {error}");
    match error.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::NetworkDown => EngineError::Refused(text),
        _ => EngineError::Busy(text),
    }
}

fn is_reset(error: &hyper::Error) -> bool {
    error.source().and_then(|cause| cause.downcast_ref::<h2::Error>()).is_some_and(|it| it.is_reset() && it.is_remote())
}

fn with_cause(error: &hyper::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}
