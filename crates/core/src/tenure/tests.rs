#![allow(clippy::unwrap_used)]

use super::*;
use crate::time::SECOND;

/// Nodes that renew each second over the links that work.
struct Mesh {
    now: Time,
    nodes: Vec<Option<Tenure>>,
    ledgers: Vec<Ledger>,
    /// These nodes reach nobody.
    cut_off: BTreeSet<usize>,
    /// Otherwise a node has nothing to ask after a gap.
    has_volumes: bool,
}

fn id(node: usize) -> NodeId {
    NodeId::new(&format!("n{node}"))
}

impl Mesh {
    fn of(nodes: usize) -> Self {
        let ledgers = vec![Ledger::default(); nodes];
        let mut mesh = Self {
            now: Time::default(),
            nodes: vec![None; nodes],
            ledgers,
            cut_off: BTreeSet::new(),
            has_volumes: false,
        };
        (0..nodes).for_each(|node| mesh.boot(node));
        mesh.run(20);
        mesh
    }

    fn boot(&mut self, node: usize) {
        let timing = Timing::of(&Config::default());
        self.nodes[node] = Some(Tenure::new(id(node), Epoch(self.now.0), timing, self.ledgers[node].clone(), self.now));
    }

    fn stop(&mut self, node: usize) {
        self.end(node, false);
    }

    fn end(&mut self, node: usize, restarts: bool) {
        let now = self.now;
        let farewell = self.at(node).leave(restarts);
        for peer in self.reached_by(node) {
            if !self.at(peer).on_farewell(now, &farewell) {
                self.at(node).on_dismissal(&id(peer));
            }
        }
        self.ledgers[node] = self.nodes[node].take().unwrap().ledger().clone();
    }

    fn at(&mut self, node: usize) -> &mut Tenure {
        self.nodes[node].as_mut().unwrap()
    }

    fn reached_by(&self, node: usize) -> Vec<usize> {
        let is_there = |node: &usize| self.nodes[*node].is_some() && !self.cut_off.contains(node);
        (0..self.nodes.len()).filter(|peer| *peer != node && is_there(peer) && is_there(&node)).collect()
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now = self.now + SECOND;
            let now = self.now;
            for node in Vec::from_iter((0..self.nodes.len()).filter(|node| self.nodes[*node].is_some())) {
                let live = self.reached_by(node);
                let peers = (0..self.nodes.len()).filter(|peer| *peer != node).map(|it| (id(it), live.contains(&it)));
                let peers = peers.collect();
                self.at(node).tick(now, peers, true);
                let renewal = self.at(node).renewal(now.0 / 1_000);
                for voter in live {
                    let promise = self.at(voter).on_renewal(now, &renewal, true).unwrap();
                    self.at(node).on_promise(now, &id(voter), (&renewal, now), &promise);
                }
                if let Some(term) = self.at(node).doubted_term().filter(|_| !self.has_volumes) {
                    self.at(node).end_doubt(term);
                }
            }
        }
    }

    fn holds(&mut self, node: usize) -> bool {
        self.at(node).valid_until().is_some()
    }

    fn misses(&mut self, node: usize, peer: usize) -> bool {
        matches!(self.at(node).status(), Status::Held { absent, .. } if absent.contains(&id(peer)))
    }

    /// The votes of the second and the third node on the second one's takeover from the first.
    fn vote(&mut self, stamp: Stamp) -> Option<Ballot> {
        let now = self.now;
        let takeover = Takeover { heir: id(1), primary: id(0), stamp };
        let ballots = Vec::from_iter([1, 2].into_iter().filter_map(|voter| self.at(voter).on_takeover(now, &takeover)));
        self.at(1).tally(&ballots)
    }
}

#[test]
fn a_node_that_is_cut_off_loses_its_tenure_before_its_peers_count_it_as_absent() {
    let mut mesh = Mesh::of(3);
    mesh.cut_off.insert(0);
    mesh.run(10);
    assert!(!mesh.holds(0) && !mesh.misses(1, 0));
    mesh.run(2);
    assert!(mesh.misses(1, 0) && mesh.misses(2, 0));
}

#[test]
fn two_nodes_need_no_tenure_and_vote_for_no_takeover() {
    let mut mesh = Mesh::of(2);
    mesh.cut_off.insert(0);
    mesh.run(60);
    assert_eq!(mesh.at(0).status(), Status::Needless);
    assert_eq!(mesh.at(1).lost_peers().count(), 0);
}

#[test]
fn after_all_were_cut_off_the_last_node_has_a_whole_tenure_to_come_back() {
    let mut mesh = Mesh::of(3);
    mesh.cut_off.extend([0, 1, 2]);
    mesh.run(60);
    mesh.cut_off = [0].into();
    mesh.run(9);
    assert!(mesh.holds(1) && !mesh.misses(1, 0));
    mesh.run(4);
    assert!(mesh.misses(1, 0));
}

#[test]
fn a_tenure_that_begins_after_a_gap_has_another_term() {
    let mut mesh = Mesh::of(3);
    let before = mesh.at(0).status();
    for (seconds, is_same) in [(8, true), (10, false)] {
        mesh.cut_off.insert(0);
        mesh.run(seconds);
        mesh.cut_off.clear();
        mesh.run(1);
        assert_eq!(mesh.at(0).status() == before, is_same, "after {seconds} s");
    }
}

#[test]
fn the_last_of_three_nodes_keeps_its_tenure_when_the_others_stop_in_good_order() {
    let mut mesh = Mesh::of(3);
    mesh.stop(1);
    mesh.stop(2);
    mesh.run(600);
    assert!(mesh.holds(0));
    let are_bound = [1, 2].map(|node| mesh.ledgers[node].bonds.contains(&id(0)));
    assert_eq!(are_bound, [false, true], "only the second was needed");
}

#[test]
fn the_last_node_keeps_its_tenure_through_a_restart_but_not_through_a_stop() {
    for restarts in [true, false] {
        let mut mesh = Mesh::of(3);
        mesh.stop(1);
        mesh.stop(2);
        mesh.end(0, restarts);
        mesh.boot(0);
        mesh.run(60);
        assert_eq!(mesh.holds(0), restarts);
    }
}

#[test]
fn a_voter_counts_no_node_as_absent_that_may_rely_on_its_farewell() {
    let mut mesh = Mesh::of(3);
    mesh.stop(1);
    mesh.stop(2);
    mesh.cut_off.insert(0);
    mesh.boot(1);
    mesh.boot(2);
    mesh.run(60);
    assert!(mesh.holds(0) && mesh.holds(1) && !mesh.misses(1, 0) && !mesh.misses(2, 0));

    mesh.cut_off.clear();
    mesh.run(3);
    mesh.cut_off.insert(0);
    mesh.run(13);
    assert!(!mesh.holds(0) && mesh.misses(1, 0), "their meeting has ended the bond");
}

#[test]
fn a_primary_hears_of_a_takeover_with_the_promise_that_gives_it_its_tenure_back() {
    let mut mesh = Mesh::of(3);
    let stamp = mesh.at(0).next_stamp();
    assert_eq!(mesh.vote(stamp), None);
    mesh.cut_off.insert(0);
    mesh.run(12);
    assert!(mesh.vote(stamp).is_some_and(|votes| votes.voided < stamp));

    mesh.cut_off = [1].into();
    mesh.run(1);
    assert!(mesh.holds(0) && mesh.at(0).is_contested_by(&id(1)));
    mesh.at(0).settle(id(1), stamp);
    mesh.run(2);
    assert!(!mesh.at(0).is_contested_by(&id(1)) && mesh.at(2).ledger().votes.is_empty());
}

#[test]
fn a_stamp_that_a_majority_knows_to_be_void_stays_so_for_a_holder_that_has_missed_that() {
    let mut mesh = Mesh::of(3);
    let stamp = mesh.at(0).next_stamp();
    mesh.cut_off.insert(1);
    mesh.at(0).void(stamp);
    assert!(!mesh.at(0).is_void(stamp));
    mesh.run(1);
    assert!(mesh.at(0).is_void(stamp));

    mesh.cut_off = [0].into();
    mesh.run(13);
    assert_eq!(mesh.vote(stamp).unwrap().voided, stamp);
}

#[test]
fn a_voter_that_has_restarted_abstains_until_it_has_heard_the_primary() {
    let mut mesh = Mesh::of(3);
    let stamp = mesh.at(0).next_stamp();
    mesh.cut_off.insert(0);
    mesh.boot(2);
    mesh.run(30);
    assert!(mesh.misses(1, 0));
    assert_eq!(mesh.vote(stamp), None);
}

#[test]
fn a_tenure_after_a_boot_or_a_gap_counts_only_once_a_majority_has_said_where_the_volumes_are() {
    let mut mesh = Mesh::of(5);
    mesh.cut_off.insert(1);
    mesh.run(20);
    mesh.cut_off.clear();
    mesh.has_volumes = true;
    mesh.boot(0);
    mesh.at(0).doubt_disk();
    mesh.run(2);
    for node in [0, 1] {
        assert!(!mesh.holds(node) && mesh.at(node).has_heard_enough(&[id(2), id(3)]));
        assert!(!mesh.at(node).has_heard_enough(&[id(2), id(7)]), "only members count");
        let term = mesh.at(node).doubted_term().unwrap();
        mesh.at(node).end_doubt(term - 1);
        assert!(!mesh.holds(node), "those answers are older than the gap");
        mesh.at(node).end_doubt(term);
        assert!(mesh.holds(node));
    }
}

#[test]
fn a_bound_voter_that_is_back_counts_once_among_those_that_say_where_the_volumes_are() {
    let mut mesh = Mesh::of(5);
    (2..5).for_each(|node| mesh.stop(node));
    assert!(!mesh.at(0).has_heard_enough(&[id(4)]));
    assert!(mesh.at(0).has_heard_enough(&[id(1)]));
}
