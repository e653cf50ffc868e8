//! Both ends of a write in a run's load. The service adds a byte to a file of its volume, and answers with the file's size.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::Path;

use embermesh_engine::service::Body;
use http_body_util::BodyExt as _;
use hyper::{Response, StatusCode};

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
    let (status, text) = match add_one(volume) {
        Ok(count) => (StatusCode::OK, format!("{count} by {writer}")),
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

/// No fault of a run loses the page cache, so it needs no sync.
fn add_one(volume: &Path) -> io::Result<u64> {
    let mut file = File::options().append(true).create(true).open(volume.join("count"))?;
    file.write_all(b"x")?;
    file.stream_position()
}
