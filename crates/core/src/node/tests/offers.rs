//! An only copy gets a successor at a peer with room, and goes only when its memory is wanted.

use super::*;
use crate::ids::IntentId;
use crate::message::StartAhead;
use crate::output::IntentEnd;

const ORIGINAL: u64 = 2;
const PAUSED: Advert = Advert { warm: 0, paused: 1, starting: 0, free_bucket: 0, ..Advert::EMPTY };

fn large() -> Arc<ActionSpec> {
    Arc::new(ActionSpec { memory_mb: 1_024, ..ActionSpec::clone(&named("ns", "large", 1)) })
}

/// A node on which a resume of `large` would evict all other containers.
fn tight() -> Rig {
    let (mut rig, _, container) = Rig::with(Config { memory_mb: 1_024, ..Config::default() }).with_warm(large());
    rig.pause_idle(container, 10);
    rig
}

fn short(spec: &Arc<ActionSpec>) -> Rig {
    let mut rig = tight();
    assert_eq!(rig.warm_slowly(spec), ORIGINAL);
    rig.pause_idle(ORIGINAL, 90);
    rig
}

fn joins(rig: &mut Rig, peer: &str, free_mb: u64) {
    rig.peer(peer);
    rig.step(facts(peer, Room::free(free_mb)));
}

/// The first round of an offer to `heir` is open.
fn offering(heir: &str) -> Rig {
    let mut rig = short(&spec(1));
    joins(&mut rig, heir, 4_096);
    assert_eq!(heirs(&rig.pass(SECOND)), [heir]);
    rig
}

fn heirs(out: &[Output]) -> Vec<&str> {
    pick!(out, Output::SendStartAhead { to, message } => message.is_offer.then_some(to.as_str())).flatten().collect()
}

fn evict(rig: &mut Rig) -> Vec<Output> {
    let out = [rig.invoke(1, &large()), rig.pass(200 * MS)].concat();
    assert!(removes(&out, ORIGINAL));
    out
}

/// The starts and vetoes with which the node answers an offer of `n2`.
pub(super) fn is_offered(rig: &mut Rig, spec: Arc<ActionSpec>) -> (usize, usize) {
    let succeeds = Some(IntentId { container: ContainerId { owner: NodeId::new("n2"), ..own(7) }, round: 1 });
    let message =
        StartAhead { action: spec.action.clone(), revision: revision(1), containers: 1, succeeds, is_offer: true };
    let out = rig.step(Input::StartAheadReceived { message: Box::new(message), spec: Some(spec) });
    (starts(&out), pick!(out, Output::SendVeto { reason: VetoReason::Successor, .. } => ()).count())
}

#[test]
fn an_offered_container_stays_as_the_spare_copy_until_its_memory_is_wanted() {
    for heir in ["n2", "n3", "n4", "n5"] {
        let mut rig = offering(heir);
        rig.advert(heir, &spec(1), PAUSED);
        let out = rig.pass(500 * SECOND);
        assert!(noted(&out, |event| matches!(event, Event::IntentClosed { end: IntentEnd::Replaced, .. })));
        assert!(!removes(&out, ORIGINAL) && !rig.node.memory().is_last_copy(ORIGINAL));
        assert!(heirs(&evict(&mut rig)).is_empty());
    }
}

#[test]
fn a_node_with_room_for_any_resume_offers_nothing() {
    let mut rig = Rig::new();
    let container = rig.warm_slowly(&spec(1));
    rig.pause_idle(container, 90);
    joins(&mut rig, "n2", 65_536);
    assert!(heirs(&rig.pass(60 * SECOND)).is_empty());
}

#[test]
fn a_container_that_starts_quickly_is_not_offered() {
    let (mut rig, ..) = tight().with_warm(spec(1));
    rig.pause_idle(ORIGINAL, 90);
    joins(&mut rig, "n2", 4_096);
    assert!(heirs(&[rig.pass(5 * SECOND), evict(&mut rig)].concat()).is_empty());
}

#[test]
fn an_eviction_that_can_not_wait_still_asks_for_a_successor() {
    let mut rig = short(&spec(1));
    joins(&mut rig, "n2", 4_096);
    assert_eq!(heirs(&evict(&mut rig)), ["n2"]);
}

#[test]
fn an_heirs_veto_holds_up_no_call_that_needs_the_memory() {
    let mut rig = offering("n2");
    let round = rig.node.pool[ORIGINAL].rounds.last();
    let from = NodeId::new("n2");
    let reason = VetoReason::Successor;
    rig.step(Input::VetoReceived { from, container: own(ORIGINAL), round, hold_us: 4 * SECOND, reason });
    assert_eq!(heirs(&evict(&mut rig)), ["n2"]);
}

#[test]
fn silent_heirs_are_asked_twice_each_and_the_container_stays() {
    let mut rig = offering("n2");
    joins(&mut rig, "n3", 4_096);
    assert_eq!(heirs(&rig.pass(60 * SECOND)), ["n2", "n3", "n3"]);
    joins(&mut rig, "n3", 8_192);
    assert!(heirs(&rig.pass(60 * SECOND)).is_empty());
    assert_eq!(rig.state(ORIGINAL), Some(Lifecycle::Paused));
}

#[test]
fn a_call_of_an_offered_container_ends_its_rounds() {
    let mut rig = offering("n2");
    assert!(resumes(&rig.invoke(1, &spec(1)), ORIGINAL));
    assert!(rig.node.inventory().intents().is_empty() && rig.node.inventory().awaited_successor(ORIGINAL).is_none());
}

#[test]
fn a_drain_replaces_an_offer_with_its_own_rounds() {
    let out = offering("n2").step(Input::DrainRequested { deadline_us: 30 * SECOND, force: false });
    assert_eq!(Vec::from_iter(pick!(out, Output::SendStartAhead { message, .. } => message.is_offer)), [false]);
}

#[test]
fn no_offer_goes_to_a_peer_that_is_older_or_short_itself() {
    let mut rig = short(&spec(1));
    joins(&mut rig, "n2", 4_096);
    let profile = Arc::new(Profile { takes_offers: false, ..rig.node.profile().clone() });
    rig.step(Input::PeerProfile { peer: NodeId::new("n2"), epoch: Epoch(1), profile });
    joins(&mut rig, "n3", 511);
    assert!(heirs(&[rig.pass(5 * SECOND), evict(&mut rig)].concat()).is_empty());
}

#[test]
fn an_action_with_a_limit_is_offered_only_when_its_eviction_frees_a_permit() {
    let mut limited = ActionSpec::clone(&spec(1));
    limited.constraints.instances = Some(1);
    let mut rig = short(&Arc::new(limited));
    joins(&mut rig, "n2", 4_096);
    let profile = Arc::new(rig.node.profile().clone());
    rig.step(Input::PeerProfile { peer: NodeId::new("n2"), epoch: Epoch(1), profile });
    assert!(heirs(&rig.pass(2 * SECOND)).is_empty());
    assert_eq!(heirs(&evict(&mut rig)), ["n2"]);
}

#[test]
fn a_node_without_vetoes_neither_makes_nor_takes_offers() {
    let mut rig = short(&spec(1));
    rig.node = rig.node.without_vetoes();
    joins(&mut rig, "n2", 4_096);
    assert_eq!(is_offered(&mut rig, named("ns", "b", 1)), (0, 0));
    assert!(heirs(&[rig.pass(5 * SECOND), evict(&mut rig)].concat()).is_empty());
}

#[test]
fn an_heir_starts_one_successor_and_vetoes_until_it_is_warm() {
    let mut rig = Rig::new();
    assert_eq!([(); 2].map(|()| is_offered(&mut rig, spec(1))), [(1, 1), (0, 1)]);
    rig.comes_up(1);
    assert_eq!(is_offered(&mut rig, spec(1)), (0, 0));
}

#[test]
fn an_heir_declines_the_offers_that_would_leave_it_short() {
    let mut rig = Rig::with(Config { memory_mb: 800, ..Config::default() });
    assert_eq!(["a", "b", "c"].map(|name| is_offered(&mut rig, named("ns", name, 1))), [(1, 1), (1, 1), (0, 0)]);
}

#[test]
fn a_successor_moves_on_only_after_a_call_and_not_back() {
    for (is_called, peer, offers) in [(false, "n3", 0), (true, "n2", 0), (true, "n3", 1)] {
        let mut rig = tight();
        is_offered(&mut rig, spec(1));
        rig.created(ORIGINAL);
        rig.pass(SLOW_US);
        rig.ready(ORIGINAL);
        if is_called {
            let (_, run) = ran(&rig.invoke(9, &spec(1))).unwrap();
            rig.finish(ORIGINAL, run, RunEnd::Answered);
        }
        rig.pause_idle(ORIGINAL, 90);
        joins(&mut rig, peer, 4_096);
        assert_eq!(heirs(&evict(&mut rig)).len(), offers, "{is_called} {peer}");
    }
}
