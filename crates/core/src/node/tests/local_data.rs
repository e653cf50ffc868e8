//! Services that have written a database file outside a volume.

use super::*;
use crate::output::{EndCause, LocalData};

const DAY_US: Micros = 24 * 3_600 * SECOND;

fn service_named(name: &str) -> Arc<ActionSpec> {
    Arc::new(ActionSpec { action: ActionId::new("ns", name), ..(*service(1)).clone() })
}

impl Rig {
    fn finds_data(&mut self, container: u64) -> Vec<Output> {
        self.step(Input::FilesSearched { container, has_local_data: true })
    }

    fn with_data(self, spec: Arc<ActionSpec>) -> (Self, Arc<ActionSpec>, u64) {
        let (mut rig, spec, container) = self.with_warm(spec);
        rig.finds_data(container);
        (rig, spec, container)
    }

    /// Returns the containers that are evicted for the call.
    fn evicts_for(&mut self, id: u128, spec: &Arc<ActionSpec>) -> Vec<u64> {
        let mut out = self.invoke(id, spec);
        out.extend(self.pass(2 * SECOND));
        pick!(out, Output::RemoveContainer { container, .. } => *container).collect()
    }
}

#[test]
fn requests_wait_for_the_container_with_the_data_instead_of_a_second() {
    for has_data in [false, true] {
        let (mut rig, spec, container, _) = Rig::new().with_run(service(1));
        rig.step(Input::FilesSearched { container, has_local_data: has_data });
        let out = [rig.invoke(2, &spec), rig.pass(5 * SECOND)].concat();
        assert_eq!(starts(&out), usize::from(!has_data));
    }
}

#[test]
fn a_peer_that_advertises_local_data_keeps_this_node_from_starting_a_container() {
    let busy = Advert { warm: 1, local_data: LocalData::Used, ..Advert::EMPTY };
    let (mut rig, spec) = Rig::new().beside(service(1), busy);
    let mut out = rig.invoke(1, &spec);
    out.extend(rig.reserve_out("n3", &spec, Ask { start: true, wait_us: SECOND, ..ASK }));
    out.extend(rig.pass(10 * SECOND));
    assert_eq!(starts(&out), 0);
}

#[test]
fn the_advert_tells_of_local_data() {
    let (mut rig, spec, _) = Rig::new().with_data(service(1));
    rig.pass(SECOND);
    assert_eq!(rig.published(&spec).local_data, LocalData::Used);
}

#[test]
fn idleness_pauses_a_container_with_data_and_removes_it_only_once_that_is_gone() {
    let (mut rig, _, container) = Rig::with_idle_services(IdleServices::Remove).with_data(service(1));
    rig.pause_idle(container, 20);
    assert!(!removes(&rig.pass(DAY_US), container));
    rig.step(Input::FilesSearched { container, has_local_data: false });
    assert!(removes(&rig.pass(DAY_US), container));
}

#[test]
fn idleness_removes_no_container_with_data_that_never_pauses() {
    let constraints = Constraints { never_pauses: true, ..service(1).constraints.clone() };
    let (mut rig, _, container) = Rig::with_idle_services(IdleServices::Remove)
        .with_data(Arc::new(ActionSpec { constraints, ..(*service(1)).clone() }));
    assert!(!removes(&rig.pass(DAY_US), container));
}

#[test]
fn a_container_with_data_is_the_last_to_be_evicted_even_if_the_others_are_slow_to_end() {
    let mut rig = Rig::with(Config { memory_mb: 512, idle_services: IdleServices::Remove, ..Config::default() });
    let [with_data, without] = ["a", "b"].map(|name| {
        let container = rig.warm(&service_named(name));
        rig.pause_idle(container, 256);
        container
    });
    rig.finds_data(with_data);
    assert_eq!(rig.evicts_for(1, &service_named("c")), [without]);
    rig.step(Input::RemoveEnded { container: without });
    assert_eq!(rig.evicts_for(2, &service_named("d")), [with_data]);
}

#[test]
fn a_copy_without_data_retires_beside_one_that_has_some() {
    let mut rig = Rig::new();
    let [elder, other] = rig.warm_pair(&service(1));
    let out = rig.finds_data(other);
    assert_eq!(removal_of(&out, elder).map(|removal| removal.cause), Some(EndCause::Duplicate));
    assert_eq!(rig.state(other), Some(Lifecycle::Warm));
}

#[test]
fn a_peers_data_retires_a_copy_here_unless_visitors_have_written_to_that_too() {
    for has_data in [false, true] {
        let (mut rig, spec, container) = Rig::new().with_warm(service(1));
        rig.step(Input::FilesSearched { container, has_local_data: has_data });
        rig.peer("n2");
        let out = rig.advert("n2", &spec, Advert { local_data: LocalData::Used, ..FREE });
        assert_eq!(removes(&out, container), !has_data);
    }
}

#[test]
fn of_two_copies_that_have_served_nobody_that_of_the_later_node_stays() {
    for (peer, stays) in [("n0", true), ("n2", false)] {
        let (mut rig, spec, container) = Rig::new().with_start(service(1));
        rig.step(Input::InvokeCancelled { activation: ActivationId(1) });
        rig.comes_up(container);
        rig.finds_data(container);
        rig.peer(peer);
        let out = rig.advert(peer, &spec, Advert { local_data: LocalData::Unused, ..FREE });
        assert_eq!(removes(&out, container), !stays);
    }
}

#[test]
fn only_a_second_copy_waits_for_a_search() {
    let (mut rig, spec, _, _) = Rig::new().with_run(service(1));
    let second = started(&[rig.invoke(2, &spec), rig.pass(5 * SECOND)].concat()).unwrap();
    assert_eq!(rig.node.nodes_to_search(second), [NodeId::new("n1")]);
    rig.peer("n2");
    rig.advert("n2", &spec, Advert { warm: 1, ..Advert::EMPTY });
    assert_eq!(rig.node.nodes_to_search(second), []);
}

#[test]
fn a_start_gives_way_to_a_database_at_a_peer_and_to_any_container_whose_search_has_failed() {
    let (rig, _, container) = Rig::new().with_start(service(1));
    let gives_way = |data, node| rig.node.must_give_way(container, &[(data, NodeId::new(node))]);
    assert!(!gives_way(Some(LocalData::None), "n2"));
    assert!(gives_way(Some(LocalData::Used), "n2"));
    assert!(gives_way(None, "n2"));
    assert!(gives_way(None, "n1"));
}
