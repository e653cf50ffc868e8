//! Both ends of a write in a run's load. The service adds a byte to a file of its volume, and answers with the file's size.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::Path;

use embermesh_engine::service::Body;
use http_body_util::BodyExt as _;
use hyper::{Response, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::evidence::Outcome;
use crate::stream::Ending;

pub const PATH: &str = "/count";

/// What the service has answered.
#[derive(Debug, Clone, Copy)]
pub struct Acknowledgement<'s> {
    pub count: u64,
    /// Names its process.
    pub writer: &'s str,
}

impl<'s> Acknowledgement<'s> {
    pub fn parse(said: &'s str) -> Option<Self> {
        let (count, writer) = said.split_once(" by ")?;
        Some(Self { count: count.parse().ok()?, writer })
    }
}

pub fn response(volume: &Path, writer: &str) -> Response<Body> {
    let (status, text) = match add_one(volume, writer) {
        Ok(acknowledgement) => (StatusCode::OK, acknowledgement),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    };
    let mut response = Response::new(Body::new(text.map_err(Into::into)));
    *response.status_mut() = status;
    response
}

/// Takes the body of a 200.
pub async fn read(body: Body) -> Ending {
    match body.collect().await {
        Ok(whole) => (Outcome::Answered, String::from_utf8_lossy(&whole.to_bytes()).into_owned()),
        Err(error) => (Outcome::Cut, error.to_string()),
    }
}

/// By TCP, any byte asks for a write, and the server ends the connection after its answer.
pub async fn answer_connection(
    mut connection: impl AsyncRead + AsyncWrite + Unpin,
    volume: &Path,
    writer: &str,
) -> io::Result<()> {
    connection.read_u8().await?;
    connection.write_all((add_one(volume, writer)? + "\n").as_bytes()).await?;
    connection.shutdown().await
}

pub async fn ask_connection(mut connection: impl AsyncRead + AsyncWrite + Unpin) -> Ending {
    let mut said = String::new();
    let asked = async {
        connection.write_u8(b'+').await?;
        connection.read_to_string(&mut said).await?;
        connection.shutdown().await
    };
    let why = asked.await.err().map_or("the connection ended without an answer".to_owned(), |error| error.to_string());
    said.strip_suffix('\n').map_or((Outcome::Failed, why), |said| (Outcome::Answered, said.to_owned()))
}

/// No fault of a run loses the page cache, so it needs no sync.
fn add_one(volume: &Path, writer: &str) -> io::Result<String> {
    let mut file = File::options().append(true).create(true).open(volume.join("count"))?;
    file.write_all(b"x")?;
    Ok(format!("{} by {writer}", file.stream_position()?))
}
