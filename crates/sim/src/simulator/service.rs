//! A plan's service: its requests, its deployments, its broken servers and the moves of its volume. They have a random stream
//! of their own, so they change none of a seed's other events.

use std::fmt;
use std::time::Duration;

use embermesh_chaos::fault::{Fault, Kind};
use embermesh_chaos::scenario::Span;
use embermesh_chaos::stream::Reader;
use embermesh_core::quota::Limit;
use embermesh_node::actions::registry::{ActionChange, Change, LimitsChange};
use serde_json::json;

use super::features::Features;
use super::host::name_of;
use super::plan::{Event, Op, Options, Setting};
use super::runner::NAMESPACE;
use super::streams::as_service;
use crate::rng::Rng;

pub(super) const NAME: &str = "feed";
/// The share of the seeds with features that have a service.
const PERCENT: u64 = 60;
const MEAN_GAP_MS: u64 = 300;
/// The share of the events that come right after the one before, sooner than gossip could tell of it.
const RACE_PERCENT: u64 = 30;

#[derive(Debug, Clone)]
pub(super) struct Service {
    /// In that of the functions it is under their limits. In another one it has to give way to them.
    pub(super) namespace: &'static str,
    pub(super) instances: Instances,
    slots: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Instances {
    Many,
    One,
    /// It counts its requests in the volume, instead of streaming.
    OneWithVolume,
}

impl Service {
    pub(super) fn draw(options: &Options, setting: &mut Setting) -> Option<(Self, Vec<Event>)> {
        let mut random = Rng::new(options.seed, "service");
        if Features::are_left_out(options) || !random.chance(PERCENT) {
            return None;
        }
        setting.protocol.stream_grace = Duration::from_secs(1);
        // The long ones leave an abandoned stream the time to break L9.
        setting.protocol.stream_idle = Duration::from_secs([1, 60, 60][random.index(3)]);
        setting.protocol.stream_max_age = Duration::from_secs([3, 60, 60][random.index(3)]);
        let service = Self {
            namespace: [NAMESPACE, "web"][random.index(2)],
            instances: [Instances::Many, Instances::One, Instances::OneWithVolume][random.index(3)],
            slots: [1, 4, 16][random.index(3)],
        };
        let length_ms = Span(options.length).as_ms();
        let mut at_ms = 0;
        let mut events = Vec::new();
        for _ in 0..length_ms / MEAN_GAP_MS {
            at_ms = if random.chance(RACE_PERCENT) {
                at_ms + random.below(Span(setting.gossip).as_ms())
            } else {
                random.below(length_ms)
            };
            let node = random.index(setting.nodes.len());
            events.push(Event { at_ms, what: service.draw_op(&mut random, node, at_ms) });
        }
        Some((service, events))
    }

    fn draw_op(&self, random: &mut Rng, node: usize, at_ms: u64) -> Op {
        let fault = |kind, how, ms| {
            let plain = Fault::new(kind, Span::ms(at_ms), Span::ms(ms), vec![name_of(node)]);
            Op::Fault(Fault { action: Some(NAME.to_owned()), how, ..plain }.into())
        };
        match random.below(100) {
            0..3 => fault(Kind::Update, None, 1),
            3..6 => {
                let hows = Kind::Server.variants();
                fault(Kind::Server, Some(hows[random.index(hows.len())]), random.within(500, 5_000))
            }
            6..18 => Op::Deploy { node, action: None, is_broken: random.chance(25) },
            18..26 if self.instances == Instances::OneWithVolume => Op::MoveVolume { to: node },
            _ => {
                let longest_ms = [20, 1_500, 6_000][random.index(3)];
                Op::Stream { node, ms: random.below(longest_ms), reader: Reader::ALL[random.index(3)] }
            }
        }
    }

    pub(super) fn entry(&self) -> (String, String, Change) {
        let limits =
            LimitsChange { memory: Some(256), timeout: Some(1_500), concurrency: Some(self.slots), logs: None };
        let single = (self.instances == Instances::One).then(|| (Limit::Instances.name().to_owned(), json!(1)));
        let change = ActionChange { limits, further_limits: single.into_iter().collect(), ..ActionChange::default() };
        (
            self.namespace.to_owned(),
            NAME.to_owned(),
            as_service(change, self.instances == Instances::OneWithVolume).into(),
        )
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let instances = match self.instances {
            Instances::Many => "many instances",
            Instances::One => "one instance",
            Instances::OneWithVolume => "a volume",
        };
        write!(f, "the service {}/{NAME} has {} slots and {instances}", self.namespace, self.slots)
    }
}
