//! The program in the stand-ins for third-party images. It serves the contract on port 8080, or fails on purpose.

use std::process::ExitCode;

use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use crate::stand_in;

pub(crate) fn serve(mut args: impl Iterator<Item = String>) -> ExitCode {
    match args.next().as_deref() {
        Some("exits") => {
            eprintln!("not today");
            return ExitCode::from(7);
        }
        Some("deaf") => loop {
            std::thread::park();
        },
        _ => {}
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = TcpListener::bind("0.0.0.0:8080").await.unwrap();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let service = hyper::service::service_fn(stand_in::answer);
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    })
}
