//! The path of a request to a service. It gets a slot like any run, and holds it until the response has ended.
//!
//! ```text
//! call ─► queue ─┬────────────────────────► local ─► engine
//!                └─► holder ══ wire ══► owner ─┘
//! ```
//!
//! The caller's task does the work up to the response's head. A body that is not there by then gets a task of its own,
//! so that it can be cut while nobody reads it. Dropping a value hangs up: each one gives back what it holds.

mod connection;
mod error;
mod exec;
mod gate;
mod holder;
mod local;
mod owner;
mod published;
mod pump;
pub(crate) mod queue;
mod relay;
mod report;
pub(crate) mod seats;
mod slot;
mod sticky;
pub(crate) mod tick;
mod token;
mod upload;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::cause::Lack;
use embermesh_core::node::Outage;
use embermesh_core::{ContainerId, Input};
use embermesh_engine::service::Body;
use embermesh_http::Stream;
use embermesh_types::ports::Endpoint;
use embermesh_types::service::Workload;
use futures::FutureExt as _;
use http::{Method, Request, Response, StatusCode, request};
use hyper::body::Body as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

pub(crate) use self::error::Error;
pub(crate) use self::exec::{Exec, Target};
use self::published::Published;
use self::pump::{Break, Sink, Tunnel, pump};
use self::report::Report;
use self::seats::Seats;
pub(crate) use self::seats::most_connections;
use self::slot::{Slot, opens_stream};
pub(crate) use self::sticky::SiblingCookie;
use self::sticky::Tokens;
use self::upload::Upload;
use crate::actions::Actions;
use crate::actions::registry::entity::Action;
use crate::containers::Containers;
use crate::context::Context;
use crate::driver::Assignment;
use crate::invoke::invocation::InvokeError;
use crate::peers::membership::Membership;
use crate::security::trust::Keyring;
use crate::telemetry::request_log::Entry;
use crate::tenants::Ticket;

/// Serves requests to services, as their origin and for peers.
pub(crate) struct Services {
    seats: Seats,
    published: Published,
    actions: Arc<Actions>,
    containers: Arc<Containers>,
    membership: Arc<Membership>,
    keyring: Option<Arc<Keyring>>,
    context: Arc<Context>,
}

/// A request in a form that can be offered to one slot after another.
struct Offer {
    head: request::Parts,
    upload: Upload,
    errand: Errand,
}

/// What a run does in its container.
enum Errand {
    Request,
    /// It goes to the container's engine, and not to its server.
    Command(Box<Exec>),
    /// From that container, or else from `embermesh forward` or a published port.
    Connection {
        client: Option<ContainerId>,
    },
}

/// What follows the head of a response.
enum Rest {
    Body(Body),
    Tunnel(Tunnel),
}

/// `None` if the request certainly did not run, and can be offered again.
type Sent = Result<Option<Response<Rest>>, Error>;

impl Offer {
    /// The list of a service's requests shows that method for it.
    fn of(method: Method, errand: Errand) -> Self {
        let (mut head, ()) = Request::new(()).into_parts();
        head.method = method;
        Self { head, upload: Upload::Whole(Bytes::new()), errand }
    }

    fn exec(&self) -> Option<&Exec> {
        if let Errand::Command(exec) = &self.errand { Some(exec) } else { None }
    }

    /// `None` for the service's main port.
    fn endpoint(&self) -> Option<&Endpoint> {
        self.head.extensions.get()
    }

    fn may_upgrade(&self) -> bool {
        !matches!(self.errand, Errand::Request)
            || (self.upload.whole().is_some() && self.head.headers.contains_key(http::header::UPGRADE))
    }
}

impl Errand {
    fn check(&self, action: &Action, endpoint: Option<&Endpoint>) -> Result<(), Error> {
        let why = match (self, action.service().map(|service| service.workload())) {
            (Self::Request, Some(Workload::Tcp)) => "it is a TCP service, and takes no HTTP requests from the mesh",
            (Self::Request, Some(Workload::Worker)) => "it is a worker, and takes no requests",
            (Self::Connection { .. }, Some(Workload::Http | Workload::Worker)) if endpoint.is_none() => {
                "it is no TCP service"
            }
            _ => return Ok(()),
        };
        Err(Error::NotRun(why.to_owned()))
    }
}

impl Rest {
    fn upgrade(connection: Box<dyn Stream>) -> Response<Self> {
        let mut response = Response::new(Self::Tunnel(Tunnel::of(connection)));
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response
    }
}

impl Services {
    pub(crate) fn new(
        actions: Arc<Actions>,
        containers: Arc<Containers>,
        membership: Arc<Membership>,
        keyring: Option<Arc<Keyring>>,
        context: Arc<Context>,
    ) -> Self {
        Self {
            seats: Seats::among(most_connections()),
            published: Published::default(),
            actions,
            containers,
            membership,
            keyring,
            context,
        }
    }

    /// Why the service is down, if it is. This may cause another try to start it.
    pub(crate) fn outage(&self, action: &Arc<Action>) -> Option<Outage> {
        let spec = self.actions.catalog().spec(action);
        let outage = self.context.driver().look(|core| core.outage(&spec))?;
        if outage == (Outage::FailsToStart { is_retry_due: true }) {
            self.context.lifecycle().for_one_call(queue::try_for_slot(self.context.clone(), spec).map(drop));
        }
        Some(outage)
    }

    /// Begins the report of a request, which its `call` ends.
    pub(crate) fn report(&self, action: &Arc<Action>, head: &mut request::Parts) -> Report {
        Report::begin(&self.context, self.actions.catalog().spec(action), head)
    }

    /// Sends the request to a container of the service, here or at a peer, at most once. Dropping the future or the
    /// response's body hangs up. After a 101, the request's `OnUpgrade` is joined with the program's connection.
    pub(crate) async fn call(
        &self,
        action: &Arc<Action>,
        request: Request<Body>,
        report: &mut Report,
    ) -> Result<Response<Body>, Error> {
        let bytes = upload::kept_bytes(request.body()).unwrap_or(0);
        let ticket = self.admit(action, bytes).await.inspect_err(|refusal| report.fail(refusal))?;
        self.call_admitted(action, request, ticket, report).await.inspect_err(|error| report.fail(error))
    }

    /// Reports a response, and leaves an error to its caller.
    async fn call_admitted(
        &self,
        action: &Arc<Action>,
        request: Request<Body>,
        ticket: Option<Ticket>,
        report: &mut Report,
    ) -> Result<Response<Body>, Error> {
        Errand::Request.check(action, None)?;
        let (mut head, body) = request.into_parts();
        let upgrade = head.extensions.remove::<OnUpgrade>();
        let tokens = Tokens::take(&mut head.headers);
        let upload = Upload::read(body, Duration::from_millis(action.limits.timeout)).await?;
        let offer = Offer { head, upload, errand: Errand::Request };
        let (response, slot) = self.dispatch(action, &offer, tokens, ticket.map(Arc::new), report).await?;
        let (head, rest) = response.into_parts();
        let body = match (rest, upgrade) {
            (Rest::Body(body), _) => match relay::whole_now(body) {
                Ok(whole) => {
                    report.answer(head.status);
                    relay::full(whole)
                }
                Err(body) => self.relay(body, slot, offer.upload, report.begin_answer(head.status)),
            },
            (Rest::Tunnel(program), Some(caller)) => {
                let moved = slot.moved();
                self.spawn_rest(slot, report.begin_answer(head.status), async move {
                    let caller = caller.await.map_err(|error| Break::Closed(error.into()))?;
                    Tunnel::of(Box::new(TokioIo::new(caller))).join(program, &moved).await
                });
                Body::default()
            }
            (Rest::Tunnel(_), None) => return Err(Error::unasked_upgrade()),
        };
        Ok(Response::from_parts(head, body))
    }

    async fn admit(&self, action: &Action, bytes: u64) -> Result<Option<Ticket>, Error> {
        let Some(tenant) = self.actions.tenants().get(&action.namespace) else { return Ok(None) };
        tenant.admit(bytes).await.map(Some).map_err(|refusal| self.refused(action, refusal.into()))
    }

    /// Executes the core's assignments until one brings a response.
    async fn dispatch(
        &self,
        action: &Arc<Action>,
        offer: &Offer,
        tokens: Tokens,
        ticket: Option<Arc<Ticket>>,
        report: &mut Report,
    ) -> Result<(Response<Rest>, Slot), Error> {
        if let Errand::Connection { client: Some(client) } = &offer.errand {
            self.containers.volumes.note_contact(client.number).await;
        }
        let activation = report.activation;
        let driver = self.context.driver();
        let spec = report.spec.clone();
        let body_bytes = offer.upload.whole().map_or(0, |body| body.len() as u64);
        let name = spec.action.clone();
        let sticky = action.service().and_then(|service| service.sticky);
        let container = match tokens.chosen() {
            Some(token) if sticky != Some(false) => self.container_of(&name, token).await,
            _ => offer.exec().and_then(|exec| exec.container().cloned()),
        };
        let mut input =
            Input::InvokeRequested { activation, spec, body_bytes, attempt: 0, journaled: false, container };
        let charged = |slot: Slot| slot.charged_to(ticket.clone(), action.limits.memory);
        loop {
            let assignment = queue::wait(&self.context, activation, driver.step_for(input, activation)).await;
            if let Some(exec) = offer.exec()
                && let Err(error) = self.check_assignment(exec, &assignment)
            {
                driver.withdraw(assignment);
                return Err(error);
            }
            let (sent, slot, container) = match assignment {
                Assignment::Local { run, container: number, served, cold, .. } => {
                    let container = self.context.identity().container_id(number);
                    report.place(container.clone(), served, cold);
                    let mut slot = charged(Slot::local(&self.context, number, run));
                    (self.send_local(number, offer, &mut slot).await, slot, container)
                }
                Assignment::Leased(send) => {
                    report.place(send.container.clone(), send.served, send.cold.clone());
                    let mut slot = charged(Slot::leased(&self.context, &send));
                    let sent = Box::pin(self.send_leased(&send, offer, &mut slot)).await;
                    (self.seat_stream(&action.namespace, sent, &mut slot), slot, send.container.clone())
                }
                Assignment::Refused(refusal, _) => {
                    let error = InvokeError::of(refusal, &action.namespace, &action.name);
                    return Err(error.map_or_else(|| Error::without_run(refusal), |error| self.refused(action, error)));
                }
                other => {
                    driver.withdraw(other);
                    return Err(Error::no_service());
                }
            };
            let Some(sent) = sent.transpose() else {
                report.unplace();
                input = slot.give_back();
                continue;
            };
            report.up_since = slot.up_since;
            let mut response = sent.map_err(|error| offer.upload.failure().unwrap_or(error))?;
            if sticky != Some(false) {
                let is_always = sticky == Some(true);
                tokens.renew(&offer.head.method, &mut response, is_always, || self.token_of(&name, &container));
            }
            return Ok((response, slot));
        }
    }

    /// Hangs up on a response that opens a stream for which there is no seat. An operator's command needs none.
    fn seat_stream(&self, namespace: &str, sent: Sent, slot: &mut Slot) -> Sent {
        if !slot.runs_command && matches!(&sent, Ok(Some(response)) if opens_stream(response)) {
            slot.seat = Some(self.seats.take(namespace).ok_or_else(|| {
                let why = "the node has no room for more WebSockets, event streams and connections of this namespace; try later";
                self.context.telemetry().refused(namespace, "", "streams", &why);
                Error::Failed(why.to_owned())
            })?);
        }
        sent
    }

    fn refused(&self, action: &Action, error: InvokeError) -> Error {
        self.context.telemetry().refused(&action.namespace, &action.name, error.reason(), &error);
        let lacks_node = matches!(error, InvokeError::NoCapacity { lack: Lack::Placement, .. } | InvokeError::Draining);
        match action.service().and_then(|service| service.volume.as_ref()?.place.as_ref()) {
            Some(place) if lacks_node => Error::VolumeAway { node: place.node.clone() },
            _ => Error::Refused(error),
        }
    }

    /// The body for the caller. The slot and the upload last as long as it does.
    fn relay(&self, body: Body, slot: Slot, upload: Upload, entry: Option<Entry>) -> Body {
        let (caller, relayed) = relay::channel(body.size_hint().exact());
        let moved = slot.moved();
        self.spawn_rest(slot, entry, async move {
            let _upload = upload;
            pump(body, Sink::Caller(caller), &moved).await
        });
        relayed
    }

    /// Runs what follows the head of a response. If that breaks, the request's entry becomes a failure.
    fn spawn_rest(
        &self,
        slot: Slot,
        entry: Option<Entry>,
        rest: impl Future<Output = Result<(), Break>> + Send + 'static,
    ) {
        let context = self.context.clone();
        self.context.lifecycle().for_one_call(async move {
            if let Some(why @ (Break::Source(_) | Break::Cut(_))) = slot.until_end(rest).await
                && let Some(entry) = entry
            {
                context.telemetry().requests().replace(Entry { why: Some(why.to_string()), ..entry });
            }
        });
    }
}
