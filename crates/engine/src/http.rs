//! An HTTP/1.1 client for containers, over a Unix socket or TCP. All engines use it.
//!
//! This is the innermost hop of a warm activation. The first run on a Unix socket offers to [`multiplex`], and if the
//! container accepts, later runs share that connection. Any other request has a connection to itself, which the calling
//! task drives. That connection returns to the pool only after its response was read completely.
//!
//! Callers rely on [`CallError`] to tell whether a request may have arrived.

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use embermesh_host::boxed::boxed;
use embermesh_http::client::{self, Connection};
use embermesh_http::multiplex::{self, Caller};
use embermesh_http::{Headers, Response, UnixSocket};
use futures::future::{Either, select};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use parking_lot::Mutex;
use tokio::net::{TcpStream, UnixStream};

use crate::{MemoryUse, Reply};

/// Retry delay while the socket does not exist yet.
const CONNECT_RETRY: Duration = Duration::from_millis(5);
/// Retry delay while the socket's backlog is full, or this process is out of file descriptors.
const BACKLOG_RETRY: Duration = Duration::from_millis(1);
const RUN: &str = "/run";
const LOG_LINES: &str = "x-embermesh-log-lines";
const NOT_BEGUN: &str = "x-embermesh-not-begun";
const SOCKET: &str = "x-embermesh-socket";
const EPOCH: &str = "x-embermesh-epoch";

/// What to do while nothing accepts connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connecting {
    Once,
    UntilTimeout,
}

/// A response and the values of its headers.
#[derive(Debug, Clone)]
pub struct Answer {
    pub reply: Reply,
    /// The socket to which the container redirects later requests.
    pub socket: Option<PathBuf>,
}

/// Why a call has no answer.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The request was certainly not sent.
    #[error("no connection: {0}")]
    NotSent(String),
    /// The container rejected the request without running action code.
    #[error("the container takes no run: {0}")]
    NotBegun(String),
    /// The request was sent, wholly or in part, and no complete response arrived.
    #[error("the connection was lost before the answer was complete: {0}")]
    Lost(String),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("the answer is larger than {limit} bytes")]
    TooLarge { limit: usize },
}

/// Where a container serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    Unix(PathBuf),
    Tcp(SocketAddr),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Unix(path) => path.display().fmt(f),
            Address::Tcp(address) => address.fmt(f),
        }
    }
}

/// A client for one container, with a bounded LIFO connection pool.
pub struct Client {
    state: Mutex<State>,
    /// The same for every request.
    headers: Headers,
    /// Those of a run that offers to multiplex.
    offer: Headers,
    max_answer_bytes: usize,
    used: Arc<MemoryUse>,
}

struct State {
    address: Arc<Address>,
    idle: Vec<Connection>,
    max_idle: usize,
    multiplexed: Option<Arc<Caller>>,
    open: bool,
}

impl Client {
    /// Creates a client. Nothing needs to listen at `address` yet.
    pub fn new(address: Address, max_idle: usize, max_answer_bytes: usize) -> Self {
        let state = State { address: Arc::new(address), idle: Vec::new(), max_idle, multiplexed: None, open: true };
        let mut headers = Headers::default();
        headers.append("host", "localhost");
        headers.append("content-type", "application/json");
        let mut offer = headers.clone();
        offer.append(multiplex::HEADER, multiplex::VERSION);
        Self { state: Mutex::new(state), headers, offer, max_answer_bytes, used: Arc::default() }
    }

    /// Lets the timeouts of starts and runs stand still while that container is stalled.
    pub(crate) fn with_stalls_of(self, used: Arc<MemoryUse>) -> Self {
        Self { used, ..self }
    }

    /// Sends the agent's epoch with each call: a container that a newer agent has adopted refuses older ones.
    pub fn of_epoch(mut self, epoch: u64) -> Self {
        self.headers.append_number(EPOCH, epoch);
        self.offer.append_number(EPOCH, epoch);
        self
    }

    /// Opens a connection for the first call to use; the error says why nothing accepts one.
    pub async fn warm_up(&self) -> io::Result<()> {
        let address = self.state.lock().address.clone();
        let connection = open(&address).await?;
        self.check_in(connection, &address);
        Ok(())
    }

    pub(crate) fn keep_idle(&self, connections: usize) {
        self.state.lock().max_idle = connections;
    }

    /// From now on calls go to `address`.
    pub fn redirect(&self, address: Address) {
        let mut state = self.state.lock();
        state.idle.clear();
        state.multiplexed = None;
        state.address = Arc::new(address);
    }

    /// Closes idle connections and disables pooling.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.open = false;
        state.idle.clear();
        state.multiplexed = None;
    }

    /// Sends `body` to `path` once. Dropping the future does not disturb other calls.
    pub async fn post(
        &self,
        path: &str,
        body: Bytes,
        timeout: Duration,
        connecting: Connecting,
    ) -> Result<Answer, CallError> {
        let sent = AtomicBool::new(false);
        let stalling_timeout = match path {
            RUN => self.used.call_timeout(timeout),
            "/init" | "/prepare" => self.used.start_timeout(timeout),
            _ => self.used.timeout(timeout, Duration::ZERO),
        };
        let exchange = pin!(self.exchange(path, body, connecting, &sent));
        let expiry = pin!(stalling_timeout.expiry());
        match select(exchange, expiry).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) if connecting == Connecting::Once && !sent.load(Ordering::Relaxed) => {
                Err(CallError::NotSent(format!("there was none within {timeout:?}")))
            }
            Either::Right(_) => Err(CallError::Timeout(timeout)),
        }
    }

    async fn exchange(
        &self,
        path: &str,
        body: Bytes,
        connecting: Connecting,
        sent: &AtomicBool,
    ) -> Result<Answer, CallError> {
        let mut offers = path == RUN;
        if let Some(caller) = offers.then(|| self.state.lock().multiplexed.clone()).flatten() {
            sent.store(true, Ordering::Relaxed);
            match caller.run(&body).await {
                Ok(multiplex::Answer { status, log_lines, not_begun, body }) => {
                    return answer(Reply { status, log_lines, body }, not_begun, None);
                }
                Err(client::Error::NotSent(_)) => sent.store(false, Ordering::Relaxed),
                Err(error) => return Err(self.call_error(error)),
            }
            offers = caller.is_broken();
        }
        boxed(|| self.exchange_alone(path, body, connecting, offers, sent)).await
    }

    async fn exchange_alone(
        &self,
        path: &str,
        body: Bytes,
        connecting: Connecting,
        offers: bool,
        sent: &AtomicBool,
    ) -> Result<Answer, CallError> {
        // Each retry consumes an idle connection, so the loop ends with a fresh one at the latest.
        loop {
            let (address, idle) = self.check_out();
            let fresh = idle.is_none();
            let mut connection = match idle {
                Some(connection) => connection,
                None => Box::pin(connect(&address, connecting)).await?,
            };
            sent.store(true, Ordering::Relaxed);
            // Over TCP there may be a proxy in between, which would pass the offer on and refuse the frames.
            let offers = offers && matches!(*address, Address::Unix(_));
            let headers = if offers { &self.offer } else { &self.headers };
            match connection.post(path, headers, &body, self.max_answer_bytes).await {
                Ok(Response { status, headers, body, close }) => {
                    match offers && headers.text(multiplex::HEADER) == Some(multiplex::VERSION) {
                        _ if close => {}
                        true => self.multiplex(connection, &address),
                        false => self.check_in(connection, &address),
                    }
                    let log_lines = headers.text(LOG_LINES).and_then(|lines| lines.parse().ok());
                    let reply = Reply { status: status.as_u16(), log_lines, body };
                    return answer(reply, headers.get(NOT_BEGUN).is_some(), headers.text(SOCKET));
                }
                Err(client::Error::NotSent(_)) if !fresh => sent.store(false, Ordering::Relaxed),
                Err(error) => return Err(self.call_error(error)),
            }
        }
    }

    #[cold]
    fn call_error(&self, error: client::Error) -> CallError {
        match error {
            client::Error::NotSent(why) => CallError::NotSent(why.to_string()),
            client::Error::Lost(why) => CallError::Lost(why.to_string()),
            client::Error::TooLarge => CallError::TooLarge { limit: self.max_answer_bytes },
        }
    }

    /// Of several connections that were accepted at once, the first is kept.
    fn multiplex(&self, connection: Connection, address: &Arc<Address>) {
        let mut state = self.state.lock();
        if state.serves(address) && state.multiplexed.as_deref().is_none_or(Caller::is_broken) {
            state.multiplexed = Some(Arc::new(Caller::new(connection, self.max_answer_bytes)));
        }
    }

    fn check_out(&self) -> (Arc<Address>, Option<Connection>) {
        let mut state = self.state.lock();
        while let Some(mut connection) = state.idle.pop() {
            if connection.is_usable() {
                return (state.address.clone(), Some(connection));
            }
        }
        (state.address.clone(), None)
    }

    fn check_in(&self, connection: Connection, address: &Arc<Address>) {
        let mut state = self.state.lock();
        if state.serves(address) && state.idle.len() < state.max_idle {
            state.idle.push(connection);
        }
    }
}

impl State {
    /// Whether a connection to that address is still of use.
    fn serves(&self, address: &Arc<Address>) -> bool {
        self.open && Arc::ptr_eq(address, &self.address)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("Client").field("address", &state.address).field("idle", &state.idle.len()).finish()
    }
}

async fn open(address: &Address) -> io::Result<Connection> {
    Ok(match address {
        Address::Unix(path) => Connection::new(UnixSocket::new(open_unix(path).await?)?),
        Address::Tcp(address) => {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Connection::new(stream)
        }
    })
}

/// Connects through a file descriptor that is verified to be a socket and not a symlink. Action code could otherwise
/// replace its socket with a link into another container's folder. This also avoids the length limit of socket paths.
pub(crate) async fn open_unix(path: &Path) -> io::Result<UnixStream> {
    let flags = (OFlag::O_PATH | OFlag::O_NOFOLLOW).bits();
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.file_type().is_socket() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is no socket"));
    }
    UnixStream::connect(Path::new("/proc/self/fd").join(file.as_raw_fd().to_string())).await
}

async fn connect(address: &Address, connecting: Connecting) -> Result<Connection, CallError> {
    loop {
        let error = match open(address).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        match error.kind() {
            _ if passes(&error) => tokio::time::sleep(BACKLOG_RETRY).await,
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused | io::ErrorKind::HostUnreachable
                if connecting == Connecting::UntilTimeout =>
            {
                tokio::time::sleep(CONNECT_RETRY).await;
            }
            _ => return Err(CallError::NotSent(format!("{address}: {error}"))),
        }
    }
}

/// Whether a connect error is transient and does not indicate a broken container: the backlog is full, or no file
/// descriptor is free.
fn passes(error: &io::Error) -> bool {
    let number = error.raw_os_error().map(Errno::from_raw);
    error.kind() == io::ErrorKind::WouldBlock || matches!(number, Some(Errno::EMFILE | Errno::ENFILE))
}

fn answer(reply: Reply, not_begun: bool, socket: Option<&str>) -> Result<Answer, CallError> {
    if not_begun {
        return Err(CallError::NotBegun(String::from_utf8_lossy(&reply.body).into_owned()));
    }
    Ok(Answer { reply, socket: socket.map(PathBuf::from) })
}

#[cfg(test)]
mod tests;
