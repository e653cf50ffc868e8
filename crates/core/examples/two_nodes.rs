//! Two nodes and a queue of messages show a lease, a run, an intent and a veto.
//!
//! `cargo run -p embermesh-core --example two_nodes`. This driver has a perfect network, and an engine whose
//! containers do nothing. The crate's documentation lists what a real one has to add.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use embermesh_core::input::{RemoteEnd, RunEnd};
use embermesh_core::output::{Event, IntentEnd, IntentKind, ReserveAnswer, RunAnswer};
use embermesh_core::time::{MS, SECOND};
use embermesh_core::{
    ActionId, ActionSpec, ActivationId, Config, Epoch, Input, Micros, Node, NodeId, Output, RequestId, Revision, RunId,
    Time,
};

const EPOCH: Epoch = Epoch(1);

struct Mesh {
    now: Time,
    nodes: BTreeMap<NodeId, Node>,
    /// Messages and the engine's reports, each with the node that gets it.
    queue: VecDeque<(NodeId, Input)>,
    /// The only action. A real driver has a registry of them.
    spec: Arc<ActionSpec>,
    story: Vec<String>,
}

fn main() {
    story().iter().for_each(|line| println!("{line}"));
}

fn story() -> Vec<String> {
    let [owner, holder] = ["owner", "holder"].map(NodeId::new);
    let spec = Arc::new(ActionSpec {
        action: ActionId::new("guest", "hello"),
        revision: Revision { counter: 1, node: owner.clone() },
        concurrency: 1,
        memory_mb: 128,
        timeout_us: 60 * SECOND,
        start_timeout_us: 60 * SECOND,
        idempotent: false,
        constraints: Default::default(),
    });
    let node = |id: &NodeId| (id.clone(), Node::new(id.clone(), EPOCH, Arc::new(Config::default()), 1));
    let nodes = [node(&owner), node(&holder)].into();
    let mut mesh = Mesh { now: Time(0), nodes, queue: VecDeque::new(), spec: spec.clone(), story: Vec::new() };
    let call = |id| {
        let activation = ActivationId(id);
        Input::InvokeRequested {
            activation,
            spec: spec.clone(),
            body_bytes: 2,
            attempt: 0,
            journaled: false,
            container: None,
        }
    };

    mesh.send(&owner, Input::PeerUp { peer: holder.clone(), epoch: EPOCH });
    mesh.send(&holder, Input::PeerUp { peer: owner.clone(), epoch: EPOCH });
    for (node, id) in [(&owner, 1), (&holder, 2), (&holder, 3)] {
        mesh.send(node, call(id));
        mesh.run_for(SECOND);
    }
    mesh.send(&owner, Input::IntentRequested { container: 1, kind: IntentKind::Remove, force: false });
    mesh.run_for(2 * SECOND);
    mesh.story
}

impl Mesh {
    fn send(&mut self, to: &NodeId, input: Input) {
        self.queue.push_back((to.clone(), input));
    }

    /// Delivers all inputs, each a millisecond after the last, and wakes the nodes at their deadlines.
    fn run_for(&mut self, span_us: Micros) {
        let until = self.now + span_us;
        while self.now < until {
            self.now = self.now + MS;
            let due = self.nodes.values().find(|node| node.next_deadline().is_some_and(|at| at <= self.now));
            let tick = due.map(|node| (node.id().clone(), Input::Tick));
            let Some((id, input)) = tick.or_else(|| self.queue.pop_front()) else { continue };
            let mut outputs = Vec::new();
            self.nodes.get_mut(&id).expect("inputs go to known nodes").handle(self.now, input, &mut outputs);
            outputs.into_iter().for_each(|output| self.carry_out(&id, output));
        }
    }

    /// Turns an output of the node `me` into the inputs that report its result.
    fn carry_out(&mut self, me: &NodeId, output: Output) {
        match output {
            // The engine.
            Output::StartContainer { container, .. } => {
                self.story.push(format!("{me} starts container {container}"));
                self.send(me, Input::ContainerCreated { container });
                self.send(me, Input::ContainerReady { container });
            }
            Output::RunLocal { container, run, .. } => self.run(me, container, run, me),

            // Gossip, and the notice that keeps two nodes from starting the same action at once.
            Output::PublishAdvert { slot, hash, advert } => {
                for peer in Vec::from_iter(self.nodes.keys().filter(|peer| *peer != me).cloned()) {
                    self.send(&peer, Input::AdvertReceived { peer: me.clone(), epoch: EPOCH, slot, hash, advert });
                }
            }
            Output::SendNotice { to, notice } => self.send(&to, Input::NoticeReceived(notice)),
            Output::AnswerNotice { to, hash, advice } => self.send(&to, Input::NoticeAnswered { hash, advice }),

            // Leases. A small call travels with its Reserve.
            Output::SendReserve(send) => {
                self.send(&send.to, Input::ReserveReceived { reserve: send.message, spec: Some(self.spec.clone()) });
            }
            Output::AnswerReserve { request, answer: ReserveAnswer::Granted { granted, run, .. } } => {
                let container = granted.container.number;
                self.story.push(format!("{me} grants {} a lease on container {container}", request.holder));
                self.send(&request.holder, Input::ReserveGranted { request: request.clone(), granted });
                if let Some(run) = run {
                    self.run_on_lease(me, container, run, request, 0);
                }
            }
            Output::SendRun(send) => self.send(&send.to, Input::RunReceived(send.message)),
            Output::AnswerRun { request, answer: RunAnswer::Accepted { run, container, renewed_us } } => {
                self.run_on_lease(me, container, run, request, renewed_us);
            }

            // Intents and vetoes.
            Output::SendIntent { to, notice, .. } => {
                self.story.push(format!("{me} intends to remove container {}", notice.container.number));
                to.iter().for_each(|peer| self.send(peer, Input::IntentReceived { notice: notice.clone() }));
            }
            Output::SendVeto { to, container, round, hold_us, reason } => {
                self.story.push(format!("{me} vetoes, for the reason `{}`", reason.name()));
                self.send(&to, Input::VetoReceived { from: me.clone(), container, round, hold_us, reason });
            }
            Output::Event(Event::IntentClosed { intent, end: IntentEnd::Vetoed { .. }, .. }) => {
                self.story.push(format!("{me} keeps container {}", intent.container.number));
            }

            Output::Event(_) | Output::IntentAnswer { .. } | Output::PublishPrices { .. } => {}
            other => panic!("this story does not lead to {other:?}"),
        }
    }

    fn run(&mut self, owner: &NodeId, container: u64, run: RunId, origin: &NodeId) {
        self.story.push(format!("container {container} runs a call of {origin}"));
        self.send(owner, Input::RunFinished { container, run, end: RunEnd::Answered });
    }

    fn run_on_lease(&mut self, owner: &NodeId, container: u64, run: RunId, request: RequestId, renewed_us: Micros) {
        let holder = request.holder.clone();
        self.run(owner, container, run, &holder);
        self.send(&holder, Input::RunAnswered { request, end: RemoteEnd::Answered { renewed_us, transit_us: 2 * MS } });
    }
}

#[test]
fn the_holder_runs_two_calls_on_one_lease_and_its_veto_keeps_the_container() {
    let expected = [
        "owner starts container 1",
        "container 1 runs a call of owner",
        "owner grants holder a lease on container 1",
        "container 1 runs a call of holder",
        "container 1 runs a call of holder",
        "owner intends to remove container 1",
        "holder vetoes, for the reason `lease`",
        "owner keeps container 1",
    ];
    assert_eq!(story(), expected);
}
