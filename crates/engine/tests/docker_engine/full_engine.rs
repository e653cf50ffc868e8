//! Imitates a Docker engine with a full disk: it can't import or pull an image. Other requests go to the real engine.

use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::DOCKER_SOCKET;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Fails {
    /// The response has the status 500.
    AtOnce,
    /// The response has the status 200, and its stream holds the error.
    Midway,
}

/// Serves at `path` until the returned value is dropped.
pub(crate) fn serve(path: &Path, mode: Fails) -> JoinSet<()> {
    let listener = UnixListener::bind(path).unwrap();
    JoinSet::from_iter([async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(pass_unless_image(client, mode));
        }
    }])
}

/// Serves one request, then closes the connection.
async fn pass_unless_image(mut client: UnixStream, mode: Fails) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match client.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => return,
        }
    }
    let text = String::from_utf8(head).unwrap();
    if text.starts_with("POST") && text.contains("/images/create") {
        let why = "write /var/lib/docker/tmp/x: no space left on device";
        let (status, said) = match mode {
            Fails::Midway => {
                ("200 OK", format!(r#"{{"errorDetail":{{"message":"{why}"}},"error":"{why}"}}{}"#, "\r\n"))
            }
            Fails::AtOnce => ("500 Internal Server Error", format!(r#"{{"message":"{why}"}}"#)),
        };
        let answer = format!(
            "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{said}",
            said.len()
        );
        client.write_all(answer.as_bytes()).await.ok();
        // Discard the rest of the archive.
        tokio::io::copy(&mut client, &mut tokio::io::sink()).await.ok();
        return;
    }
    let Ok(mut engine) = UnixStream::connect(DOCKER_SOCKET).await else { return };
    let closing = text.replacen("\r\n", "\r\nConnection: close\r\n", 1);
    engine.write_all(closing.as_bytes()).await.unwrap();
    copy_bidirectional(&mut client, &mut engine).await.ok();
}
