//! A minimal HTTP/1.1 server on a Unix socket or TCP. It is on every activation's path, so it does only what the
//! contract needs.
//!
//! The only caller is an agent on the same host or network, so idle connections are kept without a time-out.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_http::server::{Body, Connection, Request};
use embermesh_http::{BodyError, Response, Stream, UnixSocket, exec, multiplex};
use http::{Method, StatusCode};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::contract::{
    EPOCH_HEADER, LOG_LINES_HEADER, MAX_INIT_BODY_BYTES, MAX_RUN_BODY_BYTES, NOT_BEGUN_HEADER, SOCKET_HEADER,
};
use crate::sdk::catch_panic;
use crate::server::{Answer, Server};
use crate::short_name::short_name;

/// Connections served at once; further ones wait to be accepted.
const MAX_CONNECTIONS: usize = 1024;
/// Pause after a failed accept, which mostly means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) enum Listener {
    Unix(UnixListener),
    Tcp(TcpListener),
}

impl Listener {
    /// Listens on `path`. The socket is bound under a temporary name and renamed, so it accepts as soon as it appears.
    pub(crate) fn unix(path: &Path) -> io::Result<Self> {
        let path = &short_name(path, 1)?;
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let mut beside = path.as_os_str().to_owned();
        beside.push("~");
        let beside = PathBuf::from(beside);
        match std::fs::remove_file(&beside) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let listener = UnixListener::bind(&beside)?;
        std::fs::rename(&beside, path)?;
        Ok(Self::Unix(listener))
    }
}

/// Serves until dropped.
pub(crate) async fn serve(listener: Listener, server: Arc<Server>) -> ! {
    let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        // The semaphore is never closed.
        let Ok(place) = places.clone().acquire_owned().await else { continue };
        let accepted = match &listener {
            Listener::Unix(listener) => {
                let socket = listener.accept().await.and_then(|(stream, _)| UnixSocket::new(stream));
                socket.map(|socket| spawn(socket, server.clone(), place))
            }
            Listener::Tcp(listener) => listener.accept().await.map(|(stream, _)| {
                // Without it small answers may wait for the peer's delayed acknowledgement.
                let _ = stream.set_nodelay(true);
                spawn(stream, server.clone(), place);
            }),
        };
        if accepted.is_err() {
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }
}

/// Serves one connection. Nothing watches it during a call, because a caller that hangs up must not end its run.
fn spawn(stream: impl Stream + 'static, server: Arc<Server>, place: OwnedSemaphorePermit) {
    let mut connection = Connection::new(stream);
    tokio::spawn(async move {
        let _place = place;
        while let Some(mut request) = connection.next_request().await {
            let (epoch, multiplexes) = (epoch(&request), offers_frames(&request));
            let response = match catch_panic(pin!(answer(&server, &mut request, multiplexes))).await {
                Ok(Ok(response)) => response,
                Ok(Err(refusal)) => response(refusal, multiplexes),
                Err(panic) => response(runtime_failed(&panic), multiplexes),
            };
            drop(request);
            if !connection.respond(response).await {
                break;
            }
            if multiplexes {
                return multiplex::serve(connection, |body| run(server.clone(), epoch, body)).await;
            }
        }
        connection.close().await;
    });
}

fn offers_frames(request: &Request) -> bool {
    request.headers.get(multiplex::HEADER) == Some(multiplex::VERSION.as_bytes())
}

fn epoch(request: &Request) -> Option<u64> {
    request.headers.text(EPOCH_HEADER)?.parse().ok()
}

/// Answers a run that came as a frame. `epoch` is that of the request which offered frames.
async fn run(server: Arc<Server>, epoch: Option<u64>, body: Bytes) -> multiplex::Answer {
    let Answer { status, body, log_lines, not_begun, .. } =
        catch_panic(pin!(server.run_by(epoch, body))).await.unwrap_or_else(|panic| runtime_failed(&panic));
    multiplex::Answer { status, log_lines, not_begun, body }
}

#[cold]
fn runtime_failed(panic: &str) -> Answer {
    Answer::error(502, format!("the runtime failed: {panic}"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    Run,
    Prepare,
    Init,
    Adopt,
    Stop,
    Exec,
}

async fn answer(server: &Server, request: &mut Request, multiplexes: bool) -> Result<Response, Answer> {
    let call = called(request)?;
    let limit = if call == Call::Init { MAX_INIT_BODY_BYTES } else { MAX_RUN_BODY_BYTES };
    let epoch = epoch(request);
    let body = read(&mut request.body, limit).await?;
    let answer = match call {
        Call::Run => server.run_by(epoch, body).await,
        Call::Prepare => Box::pin(server.prepare(body)).await,
        Call::Init => Box::pin(server.init_by(epoch, body)).await,
        Call::Stop => server.stop().await,
        Call::Adopt => Box::pin(server.adopt(epoch)).await,
        Call::Exec => return Ok(Response::upgrade(exec::PROTOCOL, server.exec(&body)?)),
    };
    Ok(response(answer, multiplexes))
}

/// Routes the request, or returns a 404 or 405 response.
fn called(request: &Request) -> Result<Call, Answer> {
    let call = match request.path() {
        "/run" => Call::Run,
        "/prepare" => Call::Prepare,
        "/init" => Call::Init,
        "/stop" => Call::Stop,
        "/adopt" => Call::Adopt,
        "/exec" => Call::Exec,
        path => return Err(Answer::error(404, format!("there is nothing at {path}: POST to /init or /run"))),
    };
    match request.method {
        Method::POST => Ok(call),
        ref method => Err(Answer::error(405, format!("{method} is not served here: use POST"))),
    }
}

async fn read(body: &mut Body, limit: usize) -> Result<Bytes, Answer> {
    let mut all = Vec::new();
    match body.read_to_end(&mut all, limit as u64).await {
        Ok(()) => Ok(all.into()),
        Err(BodyError::TooLarge { .. }) => {
            Err(Answer::error(413, format!("the body is larger than {limit} bytes: send less")))
        }
        Err(error) => Err(Answer::error(400, format!("the body could not be read: {error}"))),
    }
}

fn response(answer: Answer, multiplexes: bool) -> Response {
    let mut response =
        Response::new(StatusCode::from_u16(answer.status).unwrap_or(StatusCode::BAD_GATEWAY), answer.body);
    let headers = &mut response.headers;
    headers.append("content-type", "application/json");
    if let Some(lines) = answer.log_lines {
        headers.append_number(LOG_LINES_HEADER, lines.into());
    }
    if answer.not_begun {
        headers.append(NOT_BEGUN_HEADER, "1");
    }
    if let Some(socket) = answer.socket {
        headers.append(SOCKET_HEADER, socket);
    }
    if multiplexes {
        headers.append(multiplex::HEADER, multiplex::VERSION);
    }
    response
}
