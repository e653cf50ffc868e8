//! Services, instances and copies go to different nodes, and idle services move until the mesh is even.

use std::collections::BTreeMap;

use super::pool::Pool;
use super::*;
use crate::output::EndCause;
use crate::placement::Profile;

const PAUSED: Advert = Advert { paused: 1, ..Advert::EMPTY };

/// The node `n1` in a mesh whose peers answer their probes, and whose driver completes each move of a volume at once.
struct Site {
    pool: Pool,
    /// Otherwise the heirs veto.
    are_moves_made: bool,
}

impl Site {
    fn new() -> Self {
        Self::with(4096, &[])
    }

    fn with(memory_mb: u64, labels: &[&str]) -> Self {
        let labels = labels.iter().chain(&["node=n1"]).map(|&label| label.to_owned()).collect();
        Self { pool: Pool::with(Config { memory_mb, labels, ..Config::default() }), are_moves_made: true }
    }

    fn joins(&mut self, name: &str, memory_mb: u64, labels: &[&str]) {
        let labels = labels.iter().map(|&label| label.to_owned()).chain([format!("node={name}")]).collect();
        let profile = Arc::new(Profile { memory_mb, labels, ..self.pool.rig.node.profile().clone() });
        self.pool.rig.peer(name);
        self.pool.step(Input::PeerProfile { peer: NodeId::new(name), epoch: Epoch(1), profile });
        self.pool.step(facts(name, Room::free(memory_mb)));
    }

    fn beside(mut self, peers: &[&str]) -> Self {
        peers.iter().for_each(|peer| self.joins(peer, 4096, &[]));
        self
    }

    /// Publishes the service, and gives it a container that has had a request if it may run here.
    fn has(&mut self, spec: Arc<ActionSpec>) -> Arc<ActionSpec> {
        self.pool.step(Input::ActionChanged { spec: spec.clone() });
        if self.pool.rig.node.hosts().fits(&spec) {
            self.pool.run(&spec);
        }
        spec
    }

    fn has_volumes(&mut self, node: &str, count: usize) -> Vec<Arc<ActionSpec>> {
        Vec::from_iter((0..count).map(|nth| self.has(with_volume(&app(&format!("{node}-{nth}")), node))))
    }

    fn best_node(&self, spec: &ActionSpec) -> String {
        self.pool.rig.node.placement().trial_nodes(spec)[0].to_string()
    }

    /// Begins deployments, none of which is published.
    fn places(&mut self, count: usize) -> Vec<String> {
        Vec::from_iter((0..count).map(|nth| {
            let spec = app(&format!("new{nth}"));
            let node = self.pool.rig.node.placement().volume_node(&spec, &BTreeMap::new()).unwrap();
            self.pool.step(Input::ServicePlaced { action: spec.action.clone(), node: node.clone() });
            node.to_string()
        }))
    }

    fn period(&mut self) -> Vec<Output> {
        let out = [self.pool.pass(SECOND), self.pool.step(Input::PeriodBegan)].concat();
        for (probe, epoch) in pick!(out, Output::SendProbe { probe, epoch, .. } => (probe.clone(), *epoch)) {
            self.pool.step(Input::ProbeAnswered { probe, epoch });
        }
        out
    }

    fn periods(&mut self, seconds: u32) -> Vec<Output> {
        (0..seconds).flat_map(|_| self.period()).collect()
    }

    /// The volumes that are offered in so many seconds, each as `SERVICE to HEIR`.
    fn moves(&mut self, seconds: u32) -> Vec<String> {
        let mut moves = Vec::new();
        for _ in 0..seconds {
            let out = self.period();
            for (action, heir) in pick!(out, Output::OfferVolume { action, heir } => (action.clone(), heir)) {
                moves.push(format!("{} to {heir}", action.name()));
                if self.are_moves_made {
                    let spec =
                        with_volume(&newer(&self.pool.rig.node.env.apps.get(&action).unwrap().spec), heir.as_str());
                    self.pool.step(Input::ActionChanged { spec });
                }
                self.pool.step(Input::VolumeOfferEnded { action });
            }
        }
        moves
    }

    /// Waits for an offer, and leaves its move under way.
    fn next_offer(&mut self) -> ActionId {
        let offer = |_| pick!(self.period(), Output::OfferVolume { action, .. } => action.clone()).next();
        (0..100).find_map(offer).unwrap()
    }

    fn goes_on(&self, action: &ActionId) -> bool {
        self.pool.rig.node.spread().offers_volume(action)
    }
}

fn app(name: &str) -> Arc<ActionSpec> {
    changed(&named("ns", name, 8), |asks| asks.workload = WorkloadKind::OnDemand)
}

fn changed(spec: &ActionSpec, change: impl FnOnce(&mut Constraints)) -> Arc<ActionSpec> {
    let mut spec = spec.clone();
    change(&mut spec.constraints);
    Arc::new(spec)
}

fn with_volume(spec: &ActionSpec, node: &str) -> Arc<ActionSpec> {
    changed(spec, |asks| asks.volume_label = Some(format!("node={node}")))
}

fn crew(instances: u32) -> Arc<ActionSpec> {
    changed(&app("crew"), |asks| {
        asks.workload = WorkloadKind::Worker;
        asks.never_pauses = true;
        asks.min_warm = instances;
    })
}

#[test]
fn deployments_that_overlap_go_to_different_nodes() {
    assert_eq!(Site::new().beside(&["n2", "n3"]).places(6), ["n1", "n2", "n3", "n1", "n2", "n3"]);
}

#[test]
fn a_larger_node_gets_more_services_once_each_has_one() {
    let mut site = Site::new();
    site.joins("n2", 16_384, &[]);
    assert_eq!(site.places(6), ["n2", "n1", "n2", "n2", "n2", "n2"]);
}

#[test]
fn a_service_that_a_peer_has_deployed_counts_before_its_advert_comes() {
    let mut site = Site::new().beside(&["n2", "n3"]);
    site.pool.step(Input::ServiceStored { spec: with_volume(&app("stored"), "n1") });
    let tried = changed(&app("tried"), |asks| asks.tried_on = Some(NodeId::new("n2")));
    site.pool.step(Input::ActionChanged { spec: tried });
    assert_eq!(site.best_node(&app("new")), "n3");
}

#[test]
fn a_deleted_service_and_a_failed_deployment_cease_to_count() {
    let mut site = Site::new().beside(&["n2"]);
    site.places(1);
    let deleted = site.has_volumes("n1", 1).remove(0);
    site.pool.step(Input::ActionDeleted { action: deleted.action.clone(), revision: revision(2) });
    assert_eq!(site.best_node(&app("other")), "n2");
    site.pool.pass(300 * SECOND);
    assert_eq!(site.best_node(&app("other")), "n1");
}

#[test]
fn a_new_revision_is_tried_where_its_service_runs() {
    let mut site = Site::new().beside(&["n2"]);
    site.has_volumes("n2", 3);
    site.pool.step(Input::ActionChanged { spec: app("web") });
    site.pool.rig.advert("n2", &app("web"), FREE);
    assert_eq!(site.best_node(&newer(&app("web"))), "n2");
}

#[test]
fn a_preference_and_free_memory_count_more_than_the_spread() {
    let mut site = Site::new().beside(&["n2", "n3"]);
    site.has_volumes("n1", 1);
    site.has_volumes("n2", 2);
    assert_eq!(site.best_node(&changed(&app("new"), |asks| asks.prefer = vec!["node=n2".into()])), "n2");
    site.pool.step(facts("n3", Room { ready_mb: 0, ..Room::free(4096) }));
    assert_eq!(site.best_node(&app("new")), "n1");
}

#[test]
fn a_new_copy_goes_to_another_zone_and_there_to_the_peer_with_the_fewest() {
    let mut site = Site::with(4096, &["zone=a"]);
    for (name, zone) in [("n0", "zone=b"), ("n2", "zone=a"), ("n3", "zone=b")] {
        site.joins(name, 4096, &[zone]);
    }
    let mut copies = BTreeMap::new();
    let holders = [(); 4].map(|()| {
        let holder = site.pool.rig.node.placement().volume_copiers(&app("a"), None, &copies).remove(0);
        *copies.entry(holder.clone()).or_default() += 1;
        holder
    });
    assert_eq!(holders, ["n3", "n0", "n3", "n0"].map(NodeId::new));
}

#[test]
fn two_instances_never_share_one_of_two_zones() {
    for name in ["a", "b", "c", "d", "e", "f"] {
        let mut site = Site::with(4096, &["zone=a"]);
        for peer in ["n2", "n3", "n4"] {
            site.joins(peer, 4096, &["zone=b"]);
        }
        let action = ActionId::new("ns", name);
        let workers = Arc::new(ActionSpec { action, ..ActionSpec::clone(&crew(2)) });
        let warm = changed(&named("warm", name, 1), |asks| asks.min_warm = 2);
        let out = [workers, warm].map(|spec| site.pool.step(Input::ActionChanged { spec })).concat();
        assert_eq!(starts(&[out, site.periods(4)].concat()), 2, "{name}");
    }
}

#[test]
fn an_instance_leaves_a_zone_that_has_two_more_than_another() {
    let gives_up = ["zone=a", "zone=b"].map(|zone| {
        // Of two equal nodes, the service's hash chooses the giver.
        ["a", "b", "c", "d", "e", "f"].into_iter().any(|name| {
            let mut site = Site::with(4096, &["zone=a"]);
            let spec = Arc::new(ActionSpec { action: ActionId::new("ns", name), ..ActionSpec::clone(&crew(2)) });
            site.joins("n2", 4096, &["zone=a"]);
            site.pool.rig.advert("n2", &spec, FREE);
            site.pool.step(Input::ActionChanged { spec });
            assert_eq!(starts(&site.periods(10)), 1);
            site.joins("n3", 4096, &[zone]);
            removes(&site.periods(20), 1)
        })
    });
    assert_eq!(gives_up, [false, true]);
}

#[test]
fn after_a_join_idle_volumes_move_one_in_ten_seconds_until_the_mesh_is_even() {
    let mut site = Site::new();
    site.has_volumes("n1", 7);
    site.periods(60);
    let mut site = site.beside(&["n2", "n3"]);
    assert_eq!([9, 10, 10].map(|seconds| site.moves(seconds).len()), [0, 1, 1]);
    assert_eq!(site.moves(3_600).len(), 2);
    assert_eq!(Vec::from_iter(site.pool.rig.node.spread().counts(None).into_values()), [3, 2, 2]);
}

#[test]
fn only_an_idle_service_moves_that_nothing_holds_here() {
    let mut site = Site::new();
    let all = site.has_volumes("n1", 5);
    let now = site.pool.rig.node.now;
    site.pool.rig.node.pool.change(1, |container| container.note_visit(now));
    site.pool.step(Input::FilesSearched { container: 2, has_local_data: true });
    site.pool.step(Input::ConnectionOpened { container: 3 });
    site.pool.step(Input::BusyBegan { container: 4 });
    site.has(changed(&with_volume(&app("prefers"), "n1"), |asks| asks.prefer = vec!["node=n1".into()]));
    site.has(changed(&with_volume(&app("requires"), "n1"), |asks| asks.require = vec!["node=n1".into()]));
    site.has(with_volume(&app("idle"), "n1"));
    let mut site = site.beside(&["n2"]);
    let moves = (0..10).flat_map(|_| {
        site.pool.run(&all[4]);
        site.moves(50)
    });
    assert_eq!(Vec::from_iter(moves), ["idle to n2"]);
}

#[test]
fn no_service_moves_to_a_peer_that_drains_or_is_full() {
    for (draining, ready_mb) in [(true, 4096), (false, 100)] {
        let mut site = Site::new();
        site.has_volumes("n1", 4);
        let mut site = site.beside(&["n2"]);
        let room = Room { ready_mb, ..Room::free(4096) };
        site.pool.step(Input::PeerFacts { peer: NodeId::new("n2"), epoch: Epoch(1), draining, room });
        assert_eq!(site.moves(200), [""; 0]);
        site.pool.step(facts("n2", Room::free(4096)));
        assert_eq!(site.moves(200).len(), 2);
    }
}

#[test]
fn the_smaller_side_of_a_partition_moves_nothing() {
    let mut site = Site::new();
    site.has_volumes("n1", 2);
    let mut site = site.beside(&["n2", "n3", "n4", "n5"]);
    for peer in ["n3", "n4", "n5"] {
        site.pool.step(Input::PeerDown { peer: NodeId::new(peer), epoch: Epoch(1) });
    }
    assert_eq!(site.moves(200), [""; 0]);
    assert_eq!(site.beside(&["n3"]).moves(200).len(), 1);
}

#[test]
fn a_service_returns_to_the_node_that_it_prefers_although_that_has_more() {
    let mut site = Site::new();
    site.has(changed(&with_volume(&app("db"), "n1"), |asks| asks.prefer = vec!["disk=ssd".into()]));
    site.has_volumes("n2", 3);
    site.joins("n2", 4096, &["disk=ssd"]);
    assert_eq!(site.moves(200), ["db to n2"]);
}

#[test]
fn a_volume_that_a_drain_has_brought_goes_back_first_and_one_that_an_operator_has_brought_last() {
    let moved = [true, false].map(|draining| {
        let mut site = Site::new();
        site.has_volumes("n1", 1);
        let brought = site.has_volumes("n2", 1).remove(0);
        site.has(with_volume(&newer(&brought), "n1"));
        let mut site = site.beside(&["n2"]);
        site.pool.step(Input::PeerFacts { peer: NodeId::new("n2"), epoch: Epoch(1), draining, room: Room::default() });
        site.periods(70);
        site.pool.step(facts("n2", Room::free(4096)));
        site.moves(200).concat()
    });
    assert_eq!(moved, ["n2-0 to n2", "n1-0 to n2"]);
}

#[test]
fn a_node_waits_its_turn_behind_each_that_has_more_services() {
    let mut site = Site::new();
    site.has_volumes("n1", 2);
    site.has_volumes("n2", 3);
    site.periods(60);
    let mut site = site.beside(&["n2", "n3"]);
    assert_eq!([19, 5].map(|seconds| site.moves(seconds).len()), [0, 1]);
}

#[test]
fn a_volume_whose_moves_fail_is_offered_ever_more_rarely() {
    let mut site = Site { are_moves_made: false, ..Site::new() };
    site.has(changed(&with_volume(&app("db"), "n1"), |asks| asks.prefer = vec!["node=n2".into()]));
    let mut site = site.beside(&["n2"]);
    assert_eq!([(); 2].map(|()| site.moves(1_800).len()), [8, 1]);
}

#[test]
fn one_volume_moves_at_a_time_and_a_visitor_ends_its_move() {
    let mut site = Site::new();
    let all = site.has_volumes("n1", 4);
    let mut site = site.beside(&["n2"]);
    let offered = site.next_offer();
    assert!(site.moves(100).is_empty() && site.goes_on(&offered));
    site.pool.run(all.iter().find(|spec| spec.action == offered).unwrap());
    assert!(!site.goes_on(&offered));
}

#[test]
fn a_move_ends_when_others_have_filled_its_heir() {
    let mut site = Site::new();
    site.has_volumes("n1", 2);
    let mut site = site.beside(&["n2"]);
    let offered = site.next_offer();
    site.has_volumes("n2", 1);
    site.periods(2);
    assert!(!site.goes_on(&offered));
}

#[test]
fn a_service_that_was_evicted_moves_although_it_has_requests() {
    let mut site = Site::with(256, &[]);
    site.pool.held_mb = 200;
    let all = ["a", "b"].map(|name| with_volume(&app(name), "n1"));
    let visit = |site: &mut Site, spec| {
        site.pool.call(spec);
        site.pool.pass(5 * SECOND);
        site.pool.end(spec);
    };
    for spec in &all {
        site.pool.step(Input::ActionChanged { spec: spec.clone() });
        visit(&mut site, spec);
    }
    site.has_volumes("n2", 5);
    let mut site = site.beside(&["n2"]);
    let began = site.pool.rig.now;
    assert_eq!(site.next_offer(), all[0].action);
    assert!(site.pool.rig.now.since(began) <= 4 * SECOND);
    visit(&mut site, &all[0]);
    assert!(site.goes_on(&all[0].action));
}

#[test]
fn a_service_without_a_volume_ends_only_when_its_successor_is_there() {
    let mut site = Site::new();
    let all = ["a", "b"].map(|name| site.has(app(name)));
    site.periods(60);
    let mut site = site.beside(&["n2"]);
    let offer = |_| pick!(site.period(), Output::SendStartAhead { message, .. } => message.clone()).next();
    let offer = (0..15).find_map(offer).unwrap();
    let intent = offer.succeeds.unwrap();
    let container = intent.container.number;
    site.pool.step(Input::VetoReceived {
        from: NodeId::new("n2"),
        container: intent.container,
        round: intent.round,
        hold_us: 5 * SECOND,
        reason: VetoReason::Successor,
    });
    assert!(!removes(&site.periods(5), container));
    site.pool.rig.advert("n2", all.iter().find(|spec| spec.action == offer.action).unwrap(), PAUSED);
    let out = site.periods(600);
    assert_eq!(removal_of(&out, container).map(|removal| removal.cause), Some(EndCause::Spread));
    assert_eq!(site.pool.rig.node.containers().count(), 1);
}
