//! The connection to a collector. gRPC and HTTP carry the same message, so one client speaks both.

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_host::names;
use embermesh_types::text;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tonic::{Code, Status};
use tower::BoxError;

use super::settings::{Destination, Protocol};
use crate::verifier;

const GRPC_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
const MOST_RESPONSE_BYTES: usize = 64 * 1024;
/// The pauses before a batch is sent again. A collector may ask for longer ones, up to `LONGEST_PAUSE`.
const PAUSES: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(2)];
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// An answer after which OTLP has a client send its batch again.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
struct Transient {
    why: String,
    retry_after: Duration,
}

pub(super) struct Collector<'a> {
    to: &'a Destination,
    tls: Option<TlsConnector>,
    /// Kept after an exchange that has ended in time.
    idle: Option<Connection>,
}

enum Connection {
    Grpc(http2::SendRequest<Full<Bytes>>),
    Http(http1::SendRequest<Full<Bytes>>),
}

impl<'a> Collector<'a> {
    /// Reads the certificates, and connects only when there is something to send.
    pub(super) fn new(to: &'a Destination) -> Result<Self, BoxError> {
        let tls = to.is_tls.then(|| tls(to)).transpose()?;
        Ok(Self { to, tls: tls.map(|config| Arc::new(config).into()), idle: None })
    }

    /// Sends an encoded `ExportTraceServiceRequest`.
    pub(super) async fn send(&mut self, message: Vec<u8>) -> Result<(), String> {
        let patience = self.to.timeout;
        let request = self.request(message).map_err(|error| error.to_string())?;
        let mut pauses = PAUSES.into_iter();
        loop {
            let sent = timeout(patience, self.exchange(request.clone())).await;
            let Err(error) = sent.map_err(|_| format!("the collector does not answer within {patience:?}"))? else {
                return Ok(());
            };
            let Some((transient, pause)) = error.downcast_ref::<Transient>().zip(pauses.next()) else {
                return Err(error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")));
            };
            sleep(transient.retry_after.clamp(pause, LONGEST_PAUSE)).await;
        }
    }

    async fn exchange(&mut self, request: Request<Full<Bytes>>) -> Result<(), BoxError> {
        // The collector may have closed an idle connection.
        let again = match self.idle.take() {
            Some(mut idle) => idle.send(request.clone()).await.ok().map(|response| (idle, response)),
            None => None,
        };
        let (connection, response) = match again {
            Some(answered) => answered,
            None => {
                let mut connection = self.connect().await?;
                let response = connection.send(request).await?;
                (connection, response)
            }
        };
        let (head, body) = response.into_parts();
        if !head.status.is_success() {
            let why = format!("the collector answers {}", head.status);
            let seconds = head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            return Err(match head.status.as_u16() {
                429 | 502..=504 => Transient { why, retry_after: Duration::from_secs(seconds.unwrap_or(0)) }.into(),
                _ => why.into(),
            });
        }
        let body = Limited::new(body, MOST_RESPONSE_BYTES).collect().await?;
        self.idle = Some(connection);
        match self.to.protocol {
            Protocol::Grpc => self.grpc_outcome(body.trailers().unwrap_or(&head.headers)),
            Protocol::Http { .. } => Ok(()),
        }
    }

    fn grpc_outcome(&self, trailers: &HeaderMap) -> Result<(), BoxError> {
        // tonic would panic at details that are not base64.
        let mut trailers = trailers.clone();
        trailers.remove("grpc-status-details-bin");
        let status = Status::from_header_map(&trailers).ok_or("the collector's answer is not gRPC")?;
        let why = match status.code() {
            Code::Ok => return Ok(()),
            code if self.to.headers.is_empty() => format!("the collector answers {code:?}: {}", status.message()),
            // The message may quote a header.
            code => format!("the collector answers {code:?}"),
        };
        Err(match status.code() {
            Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unavailable
            | Code::DataLoss => Transient { why, retry_after: Duration::ZERO }.into(),
            _ => why.into(),
        })
    }

    fn request(&self, mut body: Vec<u8>) -> Result<Request<Full<Bytes>>, BoxError> {
        let Destination { is_tls, host, port, protocol, headers, gzip, .. } = self.to;
        if *gzip {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&body)?;
            body = encoder.finish()?;
        }
        let (scheme, usual_port) = if *is_tls { ("https", 443) } else { ("http", 80) };
        let authority = if *port == usual_port { host.clone() } else { format!("{host}:{port}") };
        let (request, encoding) = match protocol {
            Protocol::Grpc => {
                body = [&[u8::from(*gzip)][..], &u32::try_from(body.len())?.to_be_bytes()[..], &body[..]].concat();
                let request = Request::post(format!("{scheme}://{authority}{GRPC_PATH}"));
                (
                    request.header(header::CONTENT_TYPE, "application/grpc").header(header::TE, "trailers"),
                    "grpc-encoding",
                )
            }
            Protocol::Http { path } => {
                let request = Request::post(path.as_str()).header(header::HOST, authority);
                (request.header(header::CONTENT_TYPE, "application/x-protobuf"), "content-encoding")
            }
        };
        let mut request = request.header(header::USER_AGENT, "embermesh").body(Full::new(Bytes::from(body)))?;
        if *gzip {
            request.headers_mut().insert(encoding, HeaderValue::from_static("gzip"));
        }
        request.headers_mut().extend(headers.clone());
        Ok(request)
    }

    async fn connect(&self) -> Result<Connection, BoxError> {
        let Destination { host, port, protocol, .. } = self.to;
        let tcp = names::connect(&format!("{host}:{port}")).await?;
        tcp.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Connection::over(tcp, protocol).await?) };
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
        let stream = Box::new(tls.connect(name, tcp).await?);
        Ok(Connection::over(stream, protocol).await?)
    }
}

impl Connection {
    /// The task that it spawns ends when the connection is dropped.
    async fn over<S>(stream: S, protocol: &Protocol) -> hyper::Result<Self>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let stream = TokioIo::new(stream);
        if *protocol == Protocol::Grpc {
            let (sender, task) = http2::handshake::<_, _, Full<Bytes>>(TokioExecutor::new(), stream).await?;
            tokio::spawn(task);
            Ok(Self::Grpc(sender))
        } else {
            let (sender, task) = http1::handshake::<_, Full<Bytes>>(stream).await?;
            tokio::spawn(task);
            Ok(Self::Http(sender))
        }
    }

    async fn send(&mut self, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>> {
        match self {
            Self::Grpc(sender) => sender.send_request(request).await,
            Self::Http(sender) => {
                sender.ready().await?;
                sender.send_request(request).await
            }
        }
    }
}

fn tls(to: &Destination) -> Result<ClientConfig, BoxError> {
    let builder = verifier::trusting(match &to.certificate {
        Some(file) => certificates(file)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    let mut config = match &to.identity {
        Some([chain, key]) => {
            let secret = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes());
            let secret = secret.map_err(|_| format!("{} has no unencrypted PEM key", key.display()))?;
            let config = builder.with_client_auth_cert(certificates(chain)?, secret);
            config.map_err(|error| format!("{} can't be used with {}: {error}", chain.display(), key.display()))?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![if to.protocol == Protocol::Grpc { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
    Ok(config)
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_slice_iter(read(file)?.as_bytes()).collect::<Result<Vec<_>, _>>();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| format!("{} has no valid PEM certificate", file.display()))
}

fn read(file: &Path) -> Result<String, String> {
    text::read(file).map_err(|error| format!("{} can't be read: {error}", file.display()))
}
