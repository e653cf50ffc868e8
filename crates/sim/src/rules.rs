//! Isolated checks of two rules that mesh simulations rarely exercise.

use std::collections::BTreeSet;
use std::sync::Arc;

use embermesh_core::fair_queue::FairQueue;
use embermesh_core::history::{Fact, Judge, LeftStage, Premises, Record, Violation};
use embermesh_core::input::RunEnd;
use embermesh_core::output::IntentKind;
use embermesh_core::{ActionId, ActionSpec, ActivationId, Config, Epoch, Input, Node, NodeId, Output, Revision, Time};

use crate::rng::Rng;

const QUANTUM_MB: u64 = 256;

/// Checks the start stage's history under random arrivals from several namespaces, one of them greedy.
pub fn fair_share(seed: u64) -> Result<(), Violation> {
    let mut random = Rng::for_gate(seed);
    let names = ["red", "green", "blue"];
    let mut stage = FairQueue::new(QUANTUM_MB);
    let (mut judge, mut step) = (Judge::with_story(), 0);
    let mut record = |what| {
        step += 1;
        judge.observe(&Record { at: Time(step), node: NodeId::new("n1"), epoch: Epoch(1), step, what })
    };
    record(Fact::Began(Premises::default()))?;
    for _ in 0..400 {
        if random.below(5) < 3 {
            let action = ActionId::new(names[(random.below(6).saturating_sub(3)) as usize], "a");
            let memory_mb = 128 << random.below(3);
            stage.push(action.namespace(), memory_mb, (action.clone(), memory_mb));
            record(Fact::StartQueued { action, memory_mb })?;
        } else if let Some((action, memory_mb)) = stage.pop() {
            record(Fact::StartLeft { action, memory_mb, how: LeftStage::InTurn })?;
        }
    }
    Ok(())
}

/// Checks that exactly one node treats its warm container as the last copy, when all have one and know each other.
/// Otherwise either all copies would be removed together when they expire, or none.
pub fn one_keeper(nodes: usize) -> Result<(), String> {
    let spec = Arc::new(ActionSpec {
        action: ActionId::new("red", "a"),
        revision: Revision { counter: 1, node: NodeId::new("n0") },
        concurrency: 1,
        memory_mb: 256,
        timeout_us: 1_000_000,
        idempotent: false,
        image: "image".into(),
    });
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
            Input::InvokeRequested { activation, spec: spec.clone(), body_bytes: 1, attempt: 0, journaled: false },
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
        let advert = embermesh_core::output::Advert { warm: 1, paused: 0, starting: 0, free_bucket: 1 };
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
    fn namespaces_with_queued_work_get_the_same_share_of_a_stage() {
        for seed in 1..200 {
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
