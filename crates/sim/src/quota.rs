//! The core's [`Quotas`] of a few nodes, without containers: [`Model`] tries every schedule of a few faults against a limit
//! on containers, and [`calls`] runs minutes of calls against the limits on those.

mod load;
mod model;

use std::sync::Arc;

use embermesh_core::quota::{Decision, Message, Offers, Quotas};
use embermesh_core::{Config, Epoch, NodeId, Time};

use crate::event_queue::EventQueue;

pub use load::calls;
pub use model::Model;

const NAMESPACE: &str = "shop";

#[derive(Clone)]
struct Cluster<E> {
    now: u64,
    config: Arc<Config>,
    ids: Vec<NodeId>,
    /// `None` while a node is down.
    nodes: Vec<Option<Quotas>>,
    events: EventQueue<(usize, Event<E>)>,
}

#[derive(Debug, Clone)]
enum Event<E> {
    Timer,
    Message(Message),
    /// Gossip shows a peer in that epoch, or takes it for dead.
    News(usize, Option<Epoch>),
    Own(E),
}

impl<E> Cluster<E> {
    /// The nodes know each other.
    fn new(nodes: usize, config: Config) -> Self {
        let (ids, config) = (Vec::from_iter((0..nodes).map(|n| NodeId::new(&format!("n{n}")))), Arc::new(config));
        let node = |id: &NodeId| {
            let mut quotas = Quotas::new(id.clone(), Epoch(1), config.clone());
            ids.iter().filter(|peer| *peer != id).for_each(|peer| quotas.on_live(peer, Epoch(1)));
            Some(quotas)
        };
        Self { now: 0, nodes: ids.iter().map(node).collect(), config, ids, events: EventQueue::new() }
    }

    /// Moves on to the next event before `until`.
    fn next(&mut self, until: u64) -> Option<(usize, Event<E>)> {
        let timers =
            self.nodes.iter().enumerate().filter_map(|(at, node)| Some((node.as_ref()?.next_deadline()?.0, at)));
        let timer = timers.min().filter(|(due, _)| *due <= self.events.next_at());
        self.now = Some(timer.map_or(self.events.next_at(), |(due, _)| due)).filter(|now| *now < until)?;
        timer.map(|(_, at)| (at, Event::Timer)).or_else(|| Some(self.events.pop()?.1))
    }

    /// Returns the node if it is up, with an event that the caller has to apply.
    fn deliver(&mut self, at: usize, event: Event<E>) -> Option<(&mut Quotas, E)> {
        let node = self.nodes[at].as_mut()?;
        node.set_now(Time(self.now));
        match event {
            Event::Timer => node.fire_due(),
            Event::Message(message) => node.on_message(message),
            Event::News(peer, Some(epoch)) => node.on_live(&self.ids[peer], epoch),
            Event::News(peer, None) => drop(node.on_silent(&self.ids[peer])),
            Event::Own(own) => return Some((node, own)),
        }
        None
    }

    /// The node's next decision that is no message. `delay` returns `None` to lose one.
    fn decide(&mut self, at: usize, mut delay: impl FnMut() -> Option<u64>) -> Option<Decision> {
        let node = self.nodes[at].as_mut()?;
        loop {
            match node.decide()? {
                Decision::Report { namespace } => node.report(&namespace, Offers::default()),
                Decision::Send { to, message } if to == self.ids[at] => node.on_message(message),
                Decision::Send { to, message } => {
                    if let Some((to, delay)) = self.ids.iter().position(|id| *id == to).zip(delay()) {
                        self.events.push(self.now + delay, (to, Event::Message(message)));
                    }
                }
                other => return Some(other),
            }
        }
    }
}
