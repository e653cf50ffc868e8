//! Starts of large code that a node may lack.

use super::*;
use crate::placement::Bundle;

const GIGABYTE: u64 = 1 << 30;

fn large() -> Arc<ActionSpec> {
    let mut spec = (*spec(1)).clone();
    spec.constraints.bundles = vec![Bundle { hash: "hash".into(), bytes: GIGABYTE }];
    Arc::new(spec)
}

/// A node among eight empty peers, and those that keep the bundle.
fn lacking(mut rig: Rig, missing_bytes: u64) -> (Rig, Vec<NodeId>) {
    let nodes = Vec::from_iter((1..10).map(|n| NodeId::new(&format!("n{n}"))));
    for peer in &nodes[1..] {
        rig.peer(peer.as_str());
        let profile = Arc::new(rig.node.profile().clone());
        rig.step(Input::PeerProfile { peer: peer.clone(), epoch: Epoch(1), profile });
        rig.step(facts(peer.as_str(), Room::free(4_096)));
    }
    let key = format!("ns/{}", large().action.name());
    rig.step(Input::BundleMeasured { namespace: "ns".into(), hash: "hash".into(), missing_bytes });
    (rig, nodes[1..].iter().filter(|node| crate::copies::keeps(node, &key, &nodes)).cloned().collect())
}

fn fetching(rig: &mut Rig, container: u64, seconds: u64) -> Vec<Output> {
    (0..seconds).flat_map(|_| [rig.step(Input::CodeAwaited { container }), rig.pass(SECOND)]).flatten().collect()
}

#[test]
fn a_node_that_lacks_a_bundle_leaves_the_first_start_and_the_trial_to_a_peer_that_has_it() {
    let (mut rig, sources) = lacking(Rig::new(), GIGABYTE);
    assert!(sources.contains(&rig.node.placement().trial_nodes(&large())[0]));
    let out = rig.invoke(1, &large());
    assert!(reserved(&out).is_some_and(|reserve| reserve.start && sources.contains(&reserve.to)), "{out:?}");
    assert_eq!(starts(&out), 0);
}

#[test]
fn a_node_that_has_a_bundle_starts_and_tries_it_itself() {
    let (mut rig, _) = lacking(Rig::new(), 0);
    assert_eq!(rig.node.placement().trial_nodes(&large())[0].as_str(), "n1");
    let out = [rig.invoke(1, &large()), rig.pass(SECOND)].concat();
    assert_eq!((starts(&out), reserved(&out)), (1, None));
}

#[test]
fn a_node_fetches_the_bundle_if_those_that_have_it_are_full() {
    let (mut rig, sources) = lacking(Rig::new(), GIGABYTE);
    for source in sources {
        rig.step(facts(source.as_str(), Room::free(0)));
    }
    assert_eq!(starts(&[rig.invoke(1, &large()), rig.pass(SECOND)].concat()), 1);
}

#[test]
fn a_successor_starts_where_the_bundle_is() {
    let mut rig = Rig::new();
    rig.warm_slowly(&large());
    let (mut rig, sources) = lacking(rig, 0);
    let out = rig.step(Input::DrainRequested { deadline_us: 30 * SECOND, force: false });
    assert!(sources.contains(pick!(out, Output::SendStartAhead { to, .. } => to).next().unwrap()));
}

#[test]
fn a_long_fetch_holds_no_permit_loses_no_call_and_is_no_part_of_the_price() {
    let mut rig = Rig::with(Config { parallel_starts: 1, ..Config::default() });
    let container = started(&rig.invoke(1, &large())).unwrap();
    assert_eq!(starts(&rig.invoke(2, &named("ns", "other", 1))), 0);
    let other = started(&rig.step(Input::CodeAwaited { container })).unwrap();
    rig.comes_up(other);
    assert_eq!(refused(&fetching(&mut rig, container, 900)), []);
    rig.step(Input::CodeArrived { container });
    rig.pass(SECOND);
    assert!(ran(&rig.comes_up(container)).is_some());
    assert_eq!(rig.node.prices().get(large().action.price_key()).unwrap().start_us, SECOND);
}

#[test]
fn a_trial_lasts_while_its_code_arrives_and_its_end_ends_the_wait() {
    let (mut rig, spec) = (Rig::new(), large());
    let container = started(&rig.step(Input::TrialBegan { spec: spec.clone(), containers: 1 })).unwrap();
    assert_eq!(pick!(fetching(&mut rig, container, 900), Output::TrialLapsed { .. } => ()).count(), 0);
    rig.step(Input::TrialCancelled { trial: spec.action.on_trial(&spec.revision) });
    assert!(removes(&fetching(&mut rig, container, 1), container));
    assert!(rig.step(Input::CodeAwaited { container }).contains(&Output::AbandonStart { container }));
}
