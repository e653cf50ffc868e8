//! Isolated checks of two rules that mesh simulations rarely exercise.

use std::collections::BTreeSet;
use std::sync::Arc;

use embermesh_core::history::{Judge, Violation};
use embermesh_core::input::RunEnd;
use embermesh_core::output::IntentKind;
use embermesh_core::time::MS;
use embermesh_core::{ActionId, ActionSpec, ActivationId, Config, Epoch, Input, Node, NodeId, Output, Revision, Time};

use crate::effect::{Effect, EngineCall};
use crate::event_queue::EventQueue;
use crate::rng::Rng;

/// Checks the history of a full node under random arrivals from several namespaces, one of them greedy.
pub fn fair_share(seed: u64) -> Result<(), Violation> {
    let (mut random, mut events, mut judge) = (Rng::for_gate(seed), EventQueue::new(), Judge::with_story());
    for n in 0..200 {
        let namespace = ["red", "green", "blue"][random.below(12).saturating_sub(9) as usize];
        let spec = spec(ActionId::new(namespace, ["a", "b"][random.index(2)]));
        let activation = ActivationId(n.into());
        events.push(
            n * 20 * MS,
            Input::InvokeRequested { activation, spec, body_bytes: 1, attempt: 0, journaled: false, container: None },
        );
    }
    let config = Config { memory_mb: 600, ..Config::default() };
    let mut node = Node::new(NodeId::new("n1"), Epoch(1), Arc::new(config), seed).with_history();
    while let Some((now, input)) = events.pop() {
        let mut outputs = Vec::new();
        node.handle(Time(now), input, &mut outputs);
        for output in outputs {
            if let Output::History(record) = &output {
                judge.observe(record)?;
            }
            match Effect::of(node.id(), output) {
                Some(Effect::Engine { container, call }) => {
                    events.push(now + 5 * MS, call.result(container, true));
                    if call == EngineCall::Start {
                        events.push(now + 50 * MS, Input::ContainerReady { container });
                    }
                }
                Some(Effect::RunLocal { container, run, .. }) => {
                    let end = RunEnd::Answered;
                    events.push(now + random.below(200 * MS), Input::RunFinished { container, run, end });
                }
                _ => {}
            }
        }
    }
    Ok(())
}

fn spec(action: ActionId) -> Arc<ActionSpec> {
    Arc::new(ActionSpec {
        action,
        revision: Revision { counter: 1, node: NodeId::new("n0") },
        concurrency: 1,
        memory_mb: 256,
        timeout_us: 1_000_000,
        idempotent: false,
        start_timeout_us: 1_000_000,
        constraints: Default::default(),
    })
}

/// Checks that exactly one node treats its warm container as the last copy, when all have one and know each other.
/// Otherwise either all copies would be removed together when they expire, or none.
pub fn one_keeper(nodes: usize) -> Result<(), String> {
    let spec = spec(ActionId::new("red", "a"));
    let mut mesh = Vec::new();
    for n in 0..nodes {
        let mut node = Node::new(NodeId::new(&format!("n{n}")), Epoch(1), Arc::new(Config::default()), 1);
        let mut out = Vec::new();
        let mut at = Time(1_000_000);
        let mut step = |node: &mut Node, input| {
            at = at + 1;
            node.handle(at, input, &mut out);
            std::mem::take(&mut out)
        };
        let activation = ActivationId(n as u128 + 1);
        step(
            &mut node,
            Input::InvokeRequested {
                activation,
                spec: spec.clone(),
                body_bytes: 1,
                attempt: 0,
                journaled: false,
                container: None,
            },
        );
        step(&mut node, Input::ContainerCreated { container: 1 });
        let outputs = step(&mut node, Input::ContainerReady { container: 1 });
        for output in outputs {
            if let Output::RunLocal { run, container, .. } = output {
                step(&mut node, Input::RunFinished { container, run, end: RunEnd::Answered });
            }
        }
        mesh.push(node);
    }
    let mut keepers = BTreeSet::new();
    for (n, node) in mesh.iter_mut().enumerate() {
        let mut out = Vec::new();
        let advert =
            embermesh_core::output::Advert { warm: 1, paused: 0, starting: 0, free_bucket: 1, ..Default::default() };
        for peer in (0..nodes).filter(|p| *p != n).map(|p| NodeId::new(&format!("n{p}"))) {
            let (at, epoch) = (Time(2_000_000), Epoch(1));
            node.handle(at, Input::PeerUp { peer: peer.clone(), epoch }, &mut out);
            node.handle(at, Input::AdvertReceived { peer, epoch, slot: 0, hash: spec.action_hash(), advert }, &mut out);
        }
        let intent = Input::IntentRequested { container: 1, kind: IntentKind::Remove, force: false };
        node.handle(Time(2_000_001), intent, &mut out);
        let last_copy = out.iter().find_map(|o| match o {
            Output::SendIntent { notice, .. } => Some(notice.last_copy),
            _ => None,
        });
        match last_copy {
            Some(true) => keepers.insert(n),
            Some(false) => false,
            None => return Err(format!("n{n} opens no intent")),
        };
    }
    if keepers.len() == 1 { Ok(()) } else { Err(format!("of {nodes} siblings {keepers:?} count theirs as the last")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_with_queued_work_get_the_same_share_of_a_full_node() {
        for seed in 1..40 {
            assert_eq!(fair_share(seed), Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn of_many_siblings_exactly_one_counts_its_copy_as_the_last() {
        for nodes in 1..8 {
            assert_eq!(one_keeper(nodes), Ok(()));
        }
    }
}
