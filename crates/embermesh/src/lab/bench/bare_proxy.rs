//! `embermesh __proxy ADDRESS SOCKET`, a baseline: hyper on one thread, forwarding requests and doing nothing else.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, client, server};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::Mutex;

/// Serves until the process is killed.
pub(crate) fn serve(mut args: impl Iterator<Item = String>) -> ExitCode {
    let accept = async {
        let (address, socket) = args.next().zip(args.next()).context("give an address and a Unix socket")?;
        let listener = TcpListener::bind(address).await?;
        loop {
            tokio::spawn(forward(listener.accept().await?.0, UnixStream::connect(&socket).await?));
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(anyhow::Error::from);
    let Err::<!, _>(error) = runtime.and_then(|runtime| runtime.block_on(accept));
    eprintln!("embermesh __proxy: {error}");
    ExitCode::FAILURE
}

async fn forward(from: TcpStream, to: UnixStream) -> anyhow::Result<()> {
    from.set_nodelay(true)?;
    let (sender, connection) = client::conn::http1::handshake(TokioIo::new(to)).await?;
    tokio::spawn(connection);
    let sender = Arc::new(Mutex::new(sender));
    let service = service_fn(|request: Request<Incoming>| {
        let sender = sender.clone();
        async move {
            let ((head, body), mut sender) = (request.into_parts(), sender.lock().await);
            sender.ready().await?;
            sender.send_request(Request::from_parts(head, Full::new(body.collect().await?.to_bytes()))).await
        }
    });
    Ok(server::conn::http1::Builder::new().serve_connection(TokioIo::new(from), service).await?)
}
