//! Sends the requests of one order to its CA, which this host has to trust.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_engine::service::BodyError;
use embermesh_host::names;
use futures::future::BoxFuture;
use http::header::{HOST, RETRY_AFTER};
use http::{HeaderValue, Request, Response, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use crate::verifier;

const PATIENCE: Duration = Duration::from_secs(30);
const MAX_ANSWER_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(super) struct CaClient {
    tls: TlsConnector,
    retry_ms: Arc<Mutex<Option<u64>>>,
}

impl CaClient {
    /// Blocks.
    pub(super) fn new() -> Self {
        let tls = verifier::trusting(rustls_native_certs::load_native_certs().certs).with_no_client_auth();
        Self { tls: Arc::new(tls).into(), retry_ms: Arc::default() }
    }

    /// The Unix time that the CA's last refusal has named for a retry.
    pub(super) fn retry_ms(&self) -> Option<u64> {
        *self.retry_ms.lock()
    }

    async fn send(self, mut request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, BodyError> {
        let authority = request.uri().authority().cloned().ok_or("its URL has no host")?;
        *request.uri_mut() = request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
        request.headers_mut().insert(HOST, authority.as_str().parse()?);
        let stream = names::connect(&format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(443))).await?;
        let name = authority.host().trim_matches(['[', ']']).to_owned().try_into()?;
        let stream = Box::pin(self.tls.connect(name, stream)).await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let (head, body) = sender.send_request(request).await?.into_parts();
        if !head.status.is_success() {
            *self.retry_ms.lock() = head.headers.get(RETRY_AFTER).and_then(|after| retry_ms(after, Timestamp::now()));
        }
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await?.to_bytes();
        Ok(Response::from_parts(head, Full::new(body)).into())
    }
}

impl HttpClient for CaClient {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let url = request.uri().clone();
        let answer = timeout(PATIENCE, self.clone().send(request));
        Box::pin(async move {
            let answer = answer.await.unwrap_or_else(|late| Err(late.into()));
            answer.map_err(|error| Error::Other(format!("the CA can't be reached at {url}: {error}").into()))
        })
    }
}

fn retry_ms(after: &HeaderValue, now: Timestamp) -> Option<u64> {
    let time = match after.to_str().ok()?.parse() {
        Ok(seconds) => now.checked_add(Duration::from_secs(seconds)),
        Err(_) => DateTimeParser::new().parse_timestamp(after),
    };
    time.ok()?.as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ca_may_name_the_time_of_a_retry_in_seconds_or_as_a_date() {
        let read = |text| retry_ms(&HeaderValue::from_static(text), Timestamp::UNIX_EPOCH);
        assert_eq!(["120", "Thu, 01 Jan 1970 00:01:00 GMT", "soon"].map(read), [Some(120_000), Some(60_000), None]);
    }
}
