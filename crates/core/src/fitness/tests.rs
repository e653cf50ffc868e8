//! Whole meshes whose gossip passes, while their connections may not.

#![allow(clippy::unwrap_used)]

use super::*;

struct Mesh {
    nodes: BTreeMap<NodeId, Fitness>,
    /// From and to.
    closed: BTreeSet<(NodeId, NodeId)>,
}

fn n(number: usize) -> NodeId {
    NodeId::new(&format!("n{number:03}"))
}

impl Mesh {
    fn of(size: usize) -> Self {
        let nodes = (1..=size).map(|number| (n(number), Fitness::default())).collect();
        Self { nodes, closed: BTreeSet::new() }
    }

    fn close_port(&mut self, at: usize) {
        self.closed.extend(self.nodes.keys().map(|from| (from.clone(), n(at))));
    }

    fn cut(&mut self, one: usize, other: usize) {
        self.closed.extend([(n(one), n(other)), (n(other), n(one))]);
    }

    /// Returns the most probes that a node sent in one period.
    fn pass(&mut self, periods: usize) -> usize {
        let all = Vec::from_iter(self.nodes.keys().cloned());
        let mut most = 0;
        for own in all.iter().cycle().take(periods * all.len()) {
            let peers = Vec::from_iter(all.iter().filter(|peer| *peer != own).cloned());
            let heard = Heard { own, peers: &peers };
            let is_open = |from: &NodeId, to: &NodeId| !self.closed.contains(&(from.clone(), to.clone()));
            let passes = |probe: &&Probe| match &probe.via {
                Some(via) => is_open(own, via) && is_open(via, &probe.to),
                None => is_open(own, &probe.to),
            };
            let fitness = self.nodes.get_mut(own).unwrap();
            let (probes, _) = fitness.begin_period(heard);
            most = most.max(probes.len());
            probes.iter().filter(passes).for_each(|probe| fitness.on_answer(probe));
            if fitness.judge(heard).is_some() {
                let health = fitness.verdicts().health.clone();
                peers.iter().for_each(|peer| self.nodes.get_mut(peer).unwrap().on_report(own, health.clone()));
            }
        }
        most
    }

    fn node(&mut self, number: usize) -> &mut Fitness {
        self.nodes.get_mut(&n(number)).unwrap()
    }

    fn at(&self, number: usize) -> &Verdicts {
        self.nodes[&n(number)].verdicts()
    }

    fn starve(&mut self, number: usize) {
        (0..STARVED_AFTER).for_each(|_| self.node(number).on_processor(2));
    }

    fn is_calm(&self) -> bool {
        self.nodes.values().all(Fitness::is_calm)
    }

    fn periods_until(&mut self, holds: impl Fn(&Self) -> bool) -> usize {
        let mut holds_after_one_more = || {
            self.pass(1);
            holds(self)
        };
        (1..200).find(|_| holds_after_one_more()).unwrap()
    }
}

#[test]
fn a_healthy_node_sends_one_probe_a_period_and_remembers_nothing() {
    let mut mesh = Mesh::of(20);
    assert_eq!(mesh.pass(40), 1);
    assert!(mesh.is_calm());
}

#[test]
fn a_node_with_a_closed_port_is_lost_to_all_and_knows_it() {
    for size in [3, 5, 30] {
        let mut mesh = Mesh::of(size);
        mesh.close_port(1);
        assert!(mesh.pass(20) <= 16);
        for healthy in 2..=size {
            assert_eq!(mesh.at(healthy).lost, [n(1)].into(), "{healthy} of {size}");
            assert!(mesh.at(healthy).is_sick(&n(1)) && !mesh.at(healthy).is_sick(&n(healthy)));
        }
        assert!(mesh.at(1).ailments[&n(1)].contains(&Ailment::CutOff), "of {size}");
    }
}

#[test]
fn a_node_that_can_connect_to_nobody_has_no_other_put_aside() {
    let mut mesh = Mesh::of(12);
    mesh.closed.extend((2..=12).map(|to| (n(1), n(to))));
    mesh.pass(20);
    assert!(mesh.at(1).is_sick(&n(1)));
    for healthy in 2..=12 {
        assert_eq!(mesh.at(healthy).lost, [n(1)].into());
        assert!((2..=12).all(|other| !mesh.at(healthy).is_sick(&n(other))));
    }
}

#[test]
fn one_broken_link_is_relayed_and_nobody_is_lost() {
    let mut mesh = Mesh::of(3);
    mesh.cut(1, 2);
    for _ in 0..100 {
        mesh.pass(1);
        assert!((1..=3).all(|at| mesh.at(at).out_of_touch.is_empty() && !mesh.at(at).is_sick(&n(at))));
    }
    assert_eq!(mesh.at(1).routes, [(n(2), Route::Via(n(3)))].into());
    assert_eq!(mesh.at(2).routes, [(n(1), Route::Via(n(3)))].into());
}

#[test]
fn a_relay_that_fails_is_replaced() {
    let mut mesh = Mesh::of(5);
    mesh.cut(1, 2);
    mesh.pass(20);
    let first = mesh.at(1).routes[&n(2)].via().unwrap().clone();
    mesh.closed.insert((first.clone(), n(2)));
    mesh.pass(4);
    assert!(mesh.at(1).routes[&n(2)].via().is_some_and(|via| *via != first));
}

#[test]
fn two_sides_that_share_a_node_lose_nobody() {
    let mut mesh = Mesh::of(3);
    mesh.starve(3);
    mesh.pass(2);
    mesh.cut(1, 2);
    mesh.pass(30);
    assert_eq!(mesh.at(1).routes, [(n(2), Route::None)].into(), "a starved node is no relay");
    assert!(mesh.at(1).lost.is_empty() && mesh.at(2).lost.is_empty());
}

#[test]
fn a_link_that_breaks_again_and_again_has_to_hold_for_longer() {
    let mut mesh = Mesh::of(3);
    let recoveries = [(); 4].map(|()| {
        mesh.close_port(1);
        mesh.pass(12);
        mesh.closed.clear();
        mesh.periods_until(|mesh| mesh.at(2).routes.is_empty())
    });
    assert_eq!(recoveries, [5, 10, 15, 15]);
    mesh.pass(3);
    assert!(mesh.is_calm());
}

#[test]
fn a_short_outage_changes_no_verdict() {
    let mut mesh = Mesh::of(3);
    for _ in 0..10 {
        mesh.close_port(1);
        mesh.pass(4);
        mesh.closed.clear();
        assert!(mesh.is_calm());
        mesh.pass(1);
        assert!(mesh.is_calm());
    }
}

#[test]
fn a_starved_node_is_sick_until_it_gets_twice_the_threshold() {
    let mut mesh = Mesh::of(3);
    mesh.starve(1);
    mesh.pass(2);
    assert!((1..=3).all(|at| mesh.at(at).is_sick(&n(1))));
    for (percent, is_sick) in [(STARVED_PERCENT + 1, true), (2 * STARVED_PERCENT, false)] {
        (0..RECOVERS_AFTER).for_each(|_| mesh.node(1).on_processor(percent));
        mesh.pass(2);
        assert_eq!(mesh.at(2).is_sick(&n(1)), is_sick);
    }
}

#[test]
fn nobody_is_put_aside_when_most_nodes_are_starved() {
    let mut mesh = Mesh::of(3);
    mesh.starve(1);
    mesh.starve(2);
    mesh.pass(2);
    assert!((1..=3).all(|node| !mesh.at(3).is_sick(&n(node))));
    assert_eq!(mesh.at(3).ailments[&n(1)], [Ailment::Starved]);
}

#[test]
fn a_broken_runtime_is_checked_until_it_works() {
    let mut mesh = Mesh::of(2);
    mesh.node(1).on_runtime("python", false);
    mesh.pass(2);
    assert_eq!(mesh.at(2).ailments[&n(1)], [Ailment::BrokenRuntime("python".into())]);
    assert!(!mesh.at(2).is_sick(&n(1)));
    let own = n(1);
    let mut checked = 0;
    for _ in 0..20 {
        let (_, checks) = mesh.node(1).begin_period(Heard { own: &own, peers: &[] });
        if checks.contains(&Check::Runtime("python")) {
            mesh.node(1).on_runtime("python", true);
            checked += 1;
        }
    }
    assert_eq!(checked, RECOVERS_AFTER);
    mesh.pass(2);
    assert!(mesh.is_calm());
}

#[test]
fn a_node_is_cut_off_if_it_misses_more_live_nodes_than_its_side_has() {
    // Its side, the unheard nodes, and the peers that each of those hears.
    for (side, unheard, hears, is_sick) in [(1, 2, 2, true), (1, 2, 0, false), (2, 1, 2, false), (2, 2, 2, false)] {
        let mut mesh = Mesh::of(side);
        for _ in 0..=UNHEARD_PERIODS {
            assert!(!mesh.at(1).is_sick(&n(1)));
            (0..unheard).for_each(|number| mesh.node(1).on_unheard(n(10 + number), hears));
            mesh.pass(1);
        }
        assert_eq!(mesh.at(1).is_sick(&n(1)), is_sick, "{side} beside {unheard}");
        mesh.pass(UNHEARD_PERIODS as usize + 1);
        assert!(mesh.is_calm());
    }
}

#[test]
fn a_whole_zone_without_tcp_is_lost() {
    let mut mesh = Mesh::of(30);
    (1..=10).for_each(|inside| (11..=30).for_each(|outside| mesh.cut(inside, outside)));
    mesh.pass(40);
    for outside in 11..=30 {
        assert_eq!(mesh.at(outside).lost, (1..=10).map(n).collect());
    }
}
