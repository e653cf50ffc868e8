//! A plan's service and its streams. They have a random stream of their own, so they change none of a seed's other events.

use std::fmt;
use std::time::Duration;

use embermesh_chaos::counter;
use embermesh_chaos::evidence::Outcome;
use embermesh_chaos::fault::{Fault, Kind};
use embermesh_chaos::scenario::Span;
use embermesh_chaos::stream::{Ending, Reader, Script, unserved};
use embermesh_engine::service::Body;
use embermesh_node::Node;
use embermesh_node::actions::registry::{ActionChange, Change, LimitsChange};
use embermesh_types::action;

use super::host::name_of;
use super::plan::{Event, Op, Options, Setting};
use super::runner::NAMESPACE;
use crate::rng::Rng;

pub(super) const NAME: &str = "feed";
const MEAN_GAP_MS: u64 = 300;
const UPDATE_PERCENT: u64 = 3;

#[derive(Debug, Clone)]
pub(super) struct Service {
    /// In that of the functions it is under their limits. In another one it has to give way to them.
    pub(super) namespace: &'static str,
    slots: u32,
}

impl Service {
    /// Every third hundred of seeds has one, from 200 on.
    pub(super) fn draw(options: &Options, setting: &mut Setting) -> Option<(Self, Vec<Event>)> {
        let mut random = (options.seed / 100 % 3 == 2).then(|| Rng::new(options.seed, "streams"))?;
        setting.protocol.stream_grace = Duration::from_secs(1);
        // The long ones leave an abandoned stream the time to break L9.
        setting.protocol.stream_idle = Duration::from_secs([1, 60, 60][random.index(3)]);
        setting.protocol.stream_max_age = Duration::from_secs([3, 60, 60][random.index(3)]);
        let service = Self { namespace: [NAMESPACE, "web"][random.index(2)], slots: [1, 4, 16][random.index(3)] };
        let length_ms = Span(options.length).as_ms();
        let events = (0..length_ms / MEAN_GAP_MS).map(|_| {
            let (at_ms, node) = (random.below(length_ms), random.index(setting.nodes.len()));
            if random.chance(UPDATE_PERCENT) {
                let update = Fault::new(Kind::Update, Span::ms(at_ms), Span::ms(1), vec![name_of(node)]);
                return Event { at_ms, what: Op::Fault(Fault { action: Some(NAME.to_owned()), ..update }.into()) };
            }
            let longest_ms = [20, 1_500, 6_000][random.index(3)];
            Event {
                at_ms,
                what: Op::Stream { node, ms: random.below(longest_ms), reader: Reader::ALL[random.index(3)] },
            }
        });
        Some((service, events.collect()))
    }

    pub(super) fn entry(&self) -> (String, String, Change) {
        let limits =
            LimitsChange { memory: Some(256), timeout: Some(1_500), concurrency: Some(self.slots), logs: None };
        (
            self.namespace.to_owned(),
            NAME.to_owned(),
            as_service(ActionChange { limits, ..ActionChange::default() }).into(),
        )
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the service {}/{NAME} has {} slots", self.namespace, self.slots)
    }
}

/// An image needs no code.
pub(super) fn as_service(change: ActionChange) -> ActionChange {
    let (image, service) = (Some("streams".to_owned()), Some(Default::default()));
    ActionChange { kind: Some(action::Kind::Service), main: None, image, service, ..change }
}

pub(super) async fn call(node: &Node, namespace: &str, name: &str, script: Script) -> Ending {
    let Some(service) = node.find_action(namespace, name).await else {
        return (Outcome::Refused, "the node does not know the service".to_owned());
    };
    let counts = service.service().is_some_and(|it| it.volume.is_some());
    match node.request(service, script.request().body(Body::default()).unwrap_or_default()).await {
        Ok(response) if response.status().is_server_error() => unserved(response.status(), String::new()),
        Ok(response) if counts => counter::read(response.into_body()).await,
        Ok(response) => script.read(response.into_body()).await,
        Err((status, said)) => unserved(status, said),
    }
}

/// A move that fails breaks no promise.
pub(super) async fn fetch_volume(node: &Node, namespace: &str, name: &str) -> Option<()> {
    let place = node.find_action(namespace, name).await?.service()?.volume.clone()?.place?;
    node.fetch_volume(namespace.to_owned(), place.id).await.ok()
}
