//! Serves `$EMBERMESH_SERVICES`, at which a container calls the services of its namespace without a key.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use embermesh_engine::network::buffers;
use embermesh_engine::network::siblings::Listener;
use embermesh_engine::service::Body;
use futures::FutureExt as _;
use http::header::{HOST, LOCATION};
use http::uri::Authority;
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use percent_encoding::percent_decode_str;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::client::Client;
use super::connection::Caller;
use super::refusal::Refusal;
use super::socket::Socket;
use super::{Ingress, heads, linger};
use crate::actions::registry::entity::{Action, Collected as _};
use crate::api::ACCEPT_PAUSE;
use crate::peers::net::Stream;
use crate::services::SiblingCookie;

impl Ingress {
    /// `first_contact` is awaited before the first connection is served.
    pub(crate) async fn serve_siblings(
        self: &Arc<Self>,
        namespace: Arc<str>,
        listener: Listener,
        first_contact: impl Future<Output = ()> + Send,
    ) {
        let first_contact = first_contact.boxed().shared();
        let closing = CancellationToken::new();
        let _ends_connections = closing.drop_guard_ref();
        let accept = async || match &listener {
            Listener::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                buffers::limit_unsent(&stream)?;
                first_contact.clone().await;
                self.spawn_sibling(stream, &namespace, &closing)
            }
            Listener::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                first_contact.clone().await;
                self.spawn_sibling(stream, &namespace, &closing)
            }
        };
        loop {
            if let Err(error) = accept().await {
                tracing::debug!(%namespace, %error, "a container's connection to its siblings was not accepted");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    pub(super) async fn answer_sibling(
        &self,
        request: Request<Incoming>,
        namespace: &str,
    ) -> Result<Response<Body>, Refusal> {
        let (mut head, body) = request.into_parts();
        let named = heads::check(&head)?;
        let body = linger::body_of(&head, body);
        let target = heads::target(&head);
        let unknown = || Refusal::UnknownSibling { namespace: namespace.to_owned(), path: target.path().to_owned() };
        let (action, prefix) = self.sibling(namespace, named.host(), target.path()).ok_or_else(unknown)?;
        let host = Authority::try_from(action.usual_host()).map_err(|_| unknown())?;
        head.uri = without_prefix(&target, prefix).ok_or_else(unknown)?;
        head.headers.remove(HOST);
        heads::to_program(&mut head, &host);
        // A program on a domain may redirect all that did not come by TLS.
        Client::sibling(!host.as_str().ends_with(".localhost")).describe(&mut head.headers, &host, &[]);
        let cookie = SiblingCookie::of(&action.name);
        cookie.rename_in_request(&mut head.headers);
        let mut response = self.pass_on(&action, head, body).await?;
        cookie.rename_in_response(response.headers_mut());
        if let Some(location) =
            response.headers().get(LOCATION).and_then(|location| with_prefix(location, &host, prefix))
        {
            response.headers_mut().insert(LOCATION, location);
        }
        Ok(response)
    }

    fn spawn_sibling(
        self: &Arc<Self>,
        stream: impl Stream + AsFd + 'static,
        namespace: &Arc<str>,
        closing: &CancellationToken,
    ) -> io::Result<()> {
        let seat = self.sibling_seats.take(namespace).ok_or_else(|| io::Error::other("its namespace has too many"))?;
        let socket = Socket::new(stream, seat, self.context.config().protocol.stream_idle);
        let activity = socket.activity.clone();
        let caller = Caller::Sibling(namespace.clone());
        tokio::spawn(Box::pin(self.clone().speak_http(Box::new(socket), caller, activity, closing.clone())));
        Ok(())
    }

    /// The service that the host names, or else the path's first one or two segments, with that part of the path.
    fn sibling<'p>(&self, namespace: &str, host: &str, path: &'p str) -> Option<(Arc<Action>, &'p str)> {
        let service = |name: &str| {
            let entity = self.actions.registry().get_any(namespace, &percent_decode_str(name).decode_utf8().ok()?)?;
            Action::of(&entity).filter(|action| action.service().is_some()).cloned()
        };
        let ends = path.match_indices('/').skip(1).map(|(at, _)| at).chain([path.len()]);
        let by_path = || ends.take(2).find_map(|end| Some((service(path.get(1..end)?)?, &path[..end])));
        service(host).map(|action| (action, "")).or_else(by_path)
    }
}

fn without_prefix(target: &Uri, prefix: &str) -> Option<Uri> {
    let rest = target.path_and_query()?.as_str().strip_prefix(prefix)?;
    format!("/{}", rest.trim_prefix('/')).parse().ok()
}

/// A redirect to the service itself, as its caller can follow it.
fn with_prefix(location: &HeaderValue, host: &Authority, prefix: &str) -> Option<HeaderValue> {
    let location = location.to_str().ok()?;
    let absolute = ["http://", "https://", "//"].into_iter().find_map(|scheme| location.strip_prefix(scheme));
    let path = absolute.map_or(Some(location), |rest| rest.strip_prefix(host.as_str()))?;
    path.starts_with('/').then(|| format!("{prefix}{path}").parse().ok())?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_service_gets_the_rest_of_the_path_with_the_query() {
        let rest = |target: &str| without_prefix(&target.parse().unwrap(), "/back").unwrap().to_string();
        assert_eq!(["/back", "/back?a=1", "/back/x/?a", "/back//x"].map(rest), ["/", "/?a=1", "/x/?a", "//x"]);
    }

    #[test]
    fn only_a_redirect_to_the_service_itself_is_rewritten() {
        let rewritten = |to| with_prefix(&HeaderValue::from_static(to), &Authority::from_static("a.org"), "/back");
        assert_eq!(["/x/", "https://a.org/x/"].map(|to| rewritten(to).unwrap()), ["/back/x/"; 2]);
        assert_eq!(["x/", "//b.org/x", "http://a.org.uk/x"].map(rewritten), [None, None, None]);
    }
}
