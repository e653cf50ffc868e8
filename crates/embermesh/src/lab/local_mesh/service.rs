//! Services whose server is this program, so that nothing else has to be installed.

use std::io::Cursor;
use std::net::Ipv4Addr;
use std::process::ExitCode;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use embermesh_engine::service::Body;
use embermesh_types::mesh_api::Status;
use embermesh_types::service::Service;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::service::service_fn;
use hyper::{Request, Response, server};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use zip::write::{SimpleFileOptions, ZipWriter};

use super::shell_word;

type Respond = fn(Request<Body>) -> Response<Body>;

/// The `exec` of a service that runs a hidden command of this program.
pub(crate) fn exec(command: &str) -> anyhow::Result<Value> {
    exec_with(command, Service::default())
}

pub(crate) fn exec_with(command: &str, settings: Service) -> anyhow::Result<Value> {
    // A command needs a folder of code.
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    zip.start_file("empty", SimpleFileOptions::default())?;
    let code = BASE64_STANDARD.encode(zip.finish()?.into_inner());
    let run = format!("exec {} {command}", shell_word(&std::env::current_exe()?));
    Ok(json!({"kind": "service", "code": code, "binary": true, "service": Service { run: Some(run), ..settings }}))
}

/// Serves HTTP on `$PORT`.
pub(crate) fn serve(respond: Respond) -> ExitCode {
    accept(move |stream| {
        let service = service_fn(move |request| std::future::ready(Ok::<_, !>(respond(request.map(boxed)))));
        server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service)
    })
}

/// Gives each connection to `$PORT` a task.
pub(crate) fn accept<F: Future<Output: Send> + Send + 'static>(attend: impl Fn(TcpStream) -> F) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Err(error) = runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(listen(attend)));
    eprintln!("error: the service can't be served: {error:#}");
    ExitCode::FAILURE
}

/// Connects to the ingress of the node with that status.
pub(crate) async fn connect(status: Status) -> anyhow::Result<SendRequest<Body>> {
    let stream = TcpStream::connect(status.ingress_addr.context("the node has no ingress")?).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

pub(crate) fn boxed(body: Incoming) -> Body {
    Body::new(body.map_err(Into::into))
}

async fn listen<F: Future<Output: Send> + Send + 'static>(attend: impl Fn(TcpStream) -> F) -> anyhow::Result<!> {
    let port: u16 = std::env::var("PORT").context("$PORT is not set")?.parse()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        tokio::spawn(attend(stream));
    }
}
