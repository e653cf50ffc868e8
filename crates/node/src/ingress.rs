//! The listener for services: a reverse proxy that finds the service by the request's host name.
//!
//! | module | job |
//! | --- | --- |
//! | `listener` | accepts connections, and bounds their number |
//! | `connection` | one connection: TLS, HTTP/1.1 or HTTP/2, and its end |
//! | `alpn` | which clients are kept on HTTP/1.1 |
//! | `activity`, `socket` | notice that a client has gone quiet, or does not read |
//! | `access`, `session` | who may call a private service, and how browsers sign in |
//! | `head_filter`, `heads`, `client` | what is checked, removed and added in the heads |
//! | `linger` | the rest of an upload that was answered early |
//! | `revalidation` | a browser's reload after a rollback |
//! | `siblings` | the requests of this node's containers to the services of their namespace |
//! | `refusal` | the answers that the node gives itself |

use std::sync::Arc;

use embermesh_core::node::Outage;
use embermesh_engine::service::Body;
use embermesh_types::service::KEY_HEADER;
use http::header::{CONTENT_SECURITY_POLICY, IF_MODIFIED_SINCE, IF_NONE_MATCH};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;

use self::access::Visit;
use self::activity::Activity;
use self::client::Client;
use self::refusal::Refusal;
use self::revalidation::Revalidation;
use crate::actions::Actions;
use crate::actions::registry::entity::Action;
use crate::certificates::Certificates;
use crate::context::Context;
use crate::security::api_keys::Authenticator;
use crate::security::caches;
use crate::services::seats::Seats;
use crate::services::{self, Services, most_connections};
use crate::volumes::mesh::down::DownServices;
use tokio_util::sync::CancellationToken;

mod access;
mod activity;
mod alpn;
mod client;
mod connection;
mod head_filter;
mod heads;
mod linger;
mod listener;
mod refusal;
mod revalidation;
mod session;
mod siblings;
mod socket;

pub(crate) struct Ingress {
    certificates: Arc<Certificates>,
    /// `None` in an open mesh.
    authenticator: Option<Arc<Authenticator>>,
    actions: Arc<Actions>,
    sibling_seats: Seats,
    services: Arc<Services>,
    down_services: Arc<DownServices>,
    context: Arc<Context>,
    has_settled: CancellationToken,
}

impl Ingress {
    pub(crate) fn new(
        certificates: Arc<Certificates>,
        authenticator: Option<Arc<Authenticator>>,
        actions: Arc<Actions>,
        services: Arc<Services>,
        down_services: Arc<DownServices>,
        context: Arc<Context>,
    ) -> Self {
        let sibling_seats = Seats::among(most_connections() / 4);
        Self {
            certificates,
            authenticator,
            actions,
            sibling_seats,
            services,
            down_services,
            context,
            has_settled: CancellationToken::new(),
        }
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
        client: &Client,
        activity: &Activity,
    ) -> Result<Response<Body>, Refusal> {
        let (mut head, body) = request.into_parts();
        let authority = heads::check(&head)?;
        let body = linger::body_of(&head, body);
        let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        let action = self.actions.registry().service_at(&host);
        let Some((action, service)) = action.as_ref().and_then(|action| Some((action, action.service()?))) else {
            return Err(Refusal::UnknownHost(host));
        };
        if let Some(proof) = self.certificates.http_proof(&host, head.uri.path()) {
            return Ok(refusal::plain(StatusCode::OK, &proof));
        }
        if client.is_exposed() && head.headers.contains_key(KEY_HEADER) {
            return Err(Refusal::Plaintext);
        }
        if client.is_exposed() && self.certificates.demands_tls(&host) {
            let is_on_80 = self.context.config().listen.ingress.is_some_and(|at| at.port() == 80);
            let port = if is_on_80 && authority.port().is_none() { ":80" } else { "" };
            return Err(Refusal::Moved(format!("https://{authority}{port}{}", heads::target(&head))));
        }
        let port = action.port_at(&host);
        let is_public = service.public && port.is_none_or(|port| !port.private);
        let mut session = None;
        let mut forbids_frames = false;
        if let Some(authenticator) = &self.authenticator {
            let is_secure = client.uses_https(&head.headers);
            let token = session::take_token(&mut head.headers, is_secure);
            let visit = Visit { head: &head, authority: &authority, client, service: action, authenticator };
            // A service that has become public meanwhile must not get the form either.
            match head.uri.path() {
                access::SIGN_IN => return Box::pin(visit.sign_in(body)).await,
                access::SIGN_OUT => return visit.sign_out(),
                _ if is_public => {}
                _ => session = Some(visit.admit(token.as_deref())?),
            }
            forbids_frames = session.is_some() && visit.may_be_foreign_frame();
        }
        if port.is_none()
            && service.health.as_deref() == Some(head.uri.path())
            && matches!(head.method, Method::GET | Method::HEAD)
        {
            return self.health(action);
        }
        self.seat(&action.namespace, activity)?;
        heads::to_program(&mut head, &authority);
        client.describe(&mut head.headers, &authority, &self.context.config().listen.trusted_proxies);
        if forbids_frames {
            // In a 304, that policy would replace the program's own in the browser's cache.
            head.headers.remove(IF_NONE_MATCH);
            head.headers.remove(IF_MODIFIED_SINCE);
        }
        if let Some(port) = port {
            head.extensions.insert(port.at.clone());
        }
        let mut response = self.pass_on(action, head, body).await?;
        if self.authenticator.is_some() && !is_public {
            caches::make_private(response.headers_mut());
        }
        if forbids_frames {
            response.headers_mut().append(CONTENT_SECURITY_POLICY, HeaderValue::from_static("frame-ancestors 'self'"));
        }
        Ok(match session {
            Some(session) => session::guard(response, session, activity),
            None => response,
        })
    }

    async fn pass_on(&self, action: &Arc<Action>, mut head: Parts, body: Body) -> Result<Response<Body>, Refusal> {
        let mut report = self.services.report(action, &mut head);
        let revalidation = Revalidation::take(&mut head, action);
        let called = self.services.call(action, Request::from_parts(head, body), &mut report).await;
        let mut response = match called {
            Ok(response) => response,
            Err(error) => return Err(Box::pin(self.refusal(action, error, report.id().clone())).await),
        };
        if let Some(revalidation) = revalidation {
            revalidation.judge(&mut response);
        }
        heads::to_client(response)
    }

    /// If a lost node keeps the service down, the visitor is told that in place of the error.
    async fn refusal(&self, action: &Arc<Action>, error: services::Error, id: HeaderValue) -> Refusal {
        if error.status() == StatusCode::SERVICE_UNAVAILABLE
            && let Some(down) = self.down_services.find(action).await
        {
            return Refusal::Down { problem: down.problem, id };
        }
        Refusal::Call { error, id }
    }

    fn seat(&self, namespace: &str, activity: &Activity) -> Result<(), Refusal> {
        let mut seat = activity.seat.lock();
        if !seat.as_ref().is_some_and(|seat| seat.is_of(namespace)) {
            let taken = self.actions.tenants().get(namespace).map(|tenant| tenant.visitor_seat());
            *seat = taken.transpose().map_err(Refusal::Connections)?;
        }
        Ok(())
    }

    /// A health check that reached the program would keep its container from ever being idle.
    fn health(&self, action: &Arc<Action>) -> Result<Response<Body>, Refusal> {
        if self.context.driver().look(|core| core.draining()) {
            return Err(Refusal::Unhealthy("this node is draining; use another one"));
        }
        match self.services.outage(action) {
            Some(Outage::FailsToStart { .. }) => {
                return Err(Refusal::Unhealthy("the service did not start at its last try"));
            }
            Some(Outage::Unready) => {
                return Err(Refusal::Unhealthy("all containers of the service fail their readiness check"));
            }
            None => {}
        }
        let spec = self.actions.catalog().spec(action);
        if self.actions.fits_nowhere(action).is_some()
            || self.context.driver().look(|core| core.copies().is_hopeless(&spec))
        {
            return Err(Refusal::Unhealthy("no live node can run this service"));
        }
        Ok(refusal::plain(StatusCode::OK, "ok"))
    }
}
