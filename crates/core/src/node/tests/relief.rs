//! What the mesh does for a node that pages: new apps and volumes go elsewhere, and apps without visitors move.

use std::collections::BTreeMap;

use super::pool::Pool;
use super::*;
use crate::placement::Profile;
use crate::pressure::Paging;

const PAUSED: Advert = Advert { paused: 1, ..Advert::EMPTY };

/// Ten idle servers of 200 MB on a node of 1 GiB, in the containers 1 to 10.
fn crowded(volume_label: Option<&str>) -> (Pool, Vec<Arc<ActionSpec>>) {
    let labels = ["node=n1".to_owned()].into();
    let config = Config {
        memory_mb: 1024,
        swap_mb: 8192,
        swap_writes_mb: 1 << 20,
        charges_use: true,
        labels,
        ..Config::default()
    };
    let mut pool = Pool::with(config);
    pool.rig.node = pool.rig.node.with_prices(Prices::fixed(5 * SECOND));
    pool.held_mb = 200;
    let all = Vec::from_iter((0..10).map(|n| {
        let mut spec = ActionSpec::clone(&named("ns", &format!("app{n}"), 1));
        spec.constraints.workload = WorkloadKind::OnDemand;
        spec.constraints.volume_label = volume_label.map(str::to_owned);
        Arc::new(spec)
    }));
    all.iter().for_each(|spec| drop(pool.run(spec)));
    pool.pass(70 * SECOND);
    (pool, all)
}

fn joins(pool: &mut Pool, name: &str, room: Room) {
    pool.rig.peer(name);
    let profile = Arc::new(Profile { labels: Default::default(), ..pool.rig.node.profile().clone() });
    pool.step(Input::PeerProfile { peer: NodeId::new(name), epoch: Epoch(1), profile });
    pool.step(facts(name, room));
}

fn pages(pool: &mut Pool, faults: u64, seconds: u64) -> Vec<Output> {
    let measured = Input::HostSwapMeasured { size_mb: 8192, written_mb: 0, faults };
    (0..seconds).flat_map(|_| [pool.pass(SECOND), pool.step(measured.clone())].concat()).collect()
}

fn offered(out: &[Output]) -> Vec<u64> {
    Vec::from_iter(pick!(out, Output::Event(Event::Offered { container, .. }) => *container))
}

fn paging(level: u8, excess: u8) -> Room {
    Room { unused_mb: 1024, total_mb: 1024, paging: Paging { level, excess }, swaps: true, ..Room::default() }
}

#[test]
fn peers_hear_how_hard_a_node_pages_and_one_wake_is_no_pressure() {
    let (mut pool, _) = crowded(None);
    let levels = [(3_000, 1), (3_000, 60), (0, 90)].map(|(faults, seconds)| {
        pages(&mut pool, faults, seconds);
        pool.rig.node.memory().room().paging
    });
    assert_eq!(levels, [0, 2, 0].map(|level| Paging { level, excess: 6 }));
}

#[test]
fn a_new_app_is_tried_where_memory_is_free_or_else_where_least_is_paged() {
    let (mut pool, _) = crowded(None);
    pages(&mut pool, 500, 60);
    for (name, room) in [("n2", paging(2, 0)), ("n3", paging(0, 9)), ("n4", paging(0, 1)), ("n5", Room::free(1024))] {
        joins(&mut pool, name, room);
    }
    assert_eq!(pool.rig.node.placement().trial_nodes(&spec(1)), ["n5", "n4", "n3", "n1", "n2"].map(NodeId::new));
}

#[test]
fn a_node_takes_volumes_only_while_their_limits_fit_it_and_then_the_least_loaded_does() {
    let mut pool = Pool::of(1024);
    joins(&mut pool, "n2", Room::free(1024));
    let mut pinned_mb = BTreeMap::new();
    let places = [0; 10].map(|_| {
        let node = pool.rig.node.placement().volume_node(&spec(1), &pinned_mb).unwrap();
        *pinned_mb.entry(node.clone()).or_default() += 256;
        node
    });
    assert_eq!(places, ["n1", "n1", "n1", "n1", "n2", "n2", "n2", "n2", "n1", "n2"].map(NodeId::new));
}

#[test]
fn only_lasting_paging_offers_an_app_and_the_original_goes_once_its_heir_has_one() {
    let (mut pool, all) = crowded(None);
    joins(&mut pool, "n2", Room::free(4096));
    assert_eq!(offered(&[pages(&mut pool, 0, 30), pages(&mut pool, 5_000, 20)].concat()), []);
    let out = pages(&mut pool, 5_000, 2);
    assert!(offered(&out) == [10] && !removes(&out, 10), "{out:?}");
    pool.rig.advert("n2", &all[9], PAUSED);
    let out = pages(&mut pool, 5_000, 5);
    assert!(removes(&out, 10) && offered(&out).is_empty(), "{out:?}");
}

#[test]
fn no_app_moves_that_has_a_session_or_a_recent_request() {
    let (mut pool, all) = crowded(None);
    let now = pool.rig.node.now;
    (1..=8).for_each(|number| pool.rig.node.pool.change(number, |container| container.note_visit(now)));
    pool.run(&all[9]);
    joins(&mut pool, "n2", Room::free(4096));
    assert_eq!(offered(&pages(&mut pool, 5_000, 55)), [9]);
}

#[test]
fn a_cookie_that_no_client_has_brought_back_keeps_no_app() {
    let (mut pool, _) = crowded(None);
    pool.step(Input::SessionBegan { container: 10 });
    joins(&mut pool, "n2", Room::free(4096));
    assert_eq!(offered(&pages(&mut pool, 5_000, 22)), [10]);
}

#[test]
fn an_app_that_starts_quickly_moves_too() {
    let (mut pool, _) = crowded(None);
    pool.rig.node = pool.rig.node.with_prices(Prices::fixed(400 * MS));
    joins(&mut pool, "n2", Room::free(4096));
    assert_eq!(offered(&pages(&mut pool, 5_000, 22)), [10]);
}

#[test]
fn a_full_peer_is_offered_an_app_only_if_it_has_swap_pages_less_and_stays_less_overfilled() {
    let peers = [paging(0, 1), Room { swaps: false, ..paging(0, 0) }, paging(3, 0), paging(0, 5)];
    let gets_offer = peers.map(|room| {
        let (mut pool, _) = crowded(None);
        joins(&mut pool, "n2", room);
        !offered(&pages(&mut pool, 5_000, 60)).is_empty()
    });
    assert_eq!(gets_offer, [true, false, false, false]);
}

#[test]
fn volumes_are_offered_one_in_ten_seconds_and_a_visitor_ends_the_offer() {
    let (mut pool, all) = crowded(Some("node=n1"));
    joins(&mut pool, "n2", Room::free(4096));
    let out = pages(&mut pool, 5_000, 35);
    let volumes = Vec::from_iter(pick!(out, Output::OfferVolume { action, heir } => (action, heir.as_str())));
    assert_eq!(volumes, [(&all[9].action, "n2"), (&all[8].action, "n2")]);
    assert!(pool.rig.node.spread().offers_volume(&all[9].action));
    pool.call(&all[9]);
    assert!(!pool.rig.node.spread().offers_volume(&all[9].action));
}

#[test]
fn a_full_heir_takes_an_app_of_a_peer_that_pages_more_only_while_its_swap_has_room() {
    let takes = [(8192, paging(3, 12)), (8192, paging(0, 0)), (1400, paging(3, 12))].map(|(size_mb, at_owner)| {
        let (mut pool, _) = crowded(None);
        pool.step(Input::HostSwapMeasured { size_mb, written_mb: 0, faults: 0 });
        joins(&mut pool, "n2", at_owner);
        super::offers::is_offered(&mut pool.rig, named("ns", "offered", 1))
    });
    assert_eq!(takes, [(1, 1), (0, 0), (0, 0)]);
}
