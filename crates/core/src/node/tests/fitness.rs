//! The roles that a sick node loses. [`crate::fitness`] tests how a node is found sick.

use std::collections::BTreeSet;

use super::*;
use crate::fitness::Health;
use crate::input::StartFailure;
use crate::placement::{Constraints, Profile};
use crate::quota::{Limit, Limits};

const PYTHON: &str = "runtime=python";

fn python() -> Arc<ActionSpec> {
    let constraints = Constraints { runtime: Some(PYTHON), ..Constraints::default() };
    Arc::new(ActionSpec { constraints, ..(*spec(1)).clone() })
}

/// `n1` and these peers, all with room and Python.
fn mesh(peers: &[&str]) -> Rig {
    let labels = BTreeSet::from([PYTHON.to_owned()]);
    let mut rig = Rig::with(Config { labels: labels.clone(), ..Config::default() });
    let profile =
        Arc::new(Profile { memory_mb: 4096, labels, dedication: None, takes_offers: true, call_extension_us: 0 });
    for peer in peers {
        rig.peer(peer);
        rig.step(facts(peer, Room::free(4096)));
        rig.step(Input::PeerProfile { peer: NodeId::new(peer), epoch: Epoch(1), profile: profile.clone() });
    }
    rig
}

impl Rig {
    fn hear_health(&mut self, peer: &str, health: Health) {
        self.step(Input::PeerHealth { peer: NodeId::new(peer), epoch: Epoch(1), health: Box::new(health) });
    }

    /// Ten probe periods in which all but one peer answer.
    fn probe_without(&mut self, silent: &str) {
        for _ in 0..10 {
            let out = self.step(Input::PeriodBegan);
            for (probe, epoch) in pick!(out, Output::SendProbe { probe, epoch, .. } => (probe.clone(), *epoch)) {
                if probe.to.as_str() != silent {
                    self.step(Input::ProbeAnswered { probe, epoch });
                }
            }
        }
    }

    /// The peer that is asked for the action's first container, or `n1` if it starts here.
    fn starter_of(&mut self, spec: &Arc<ActionSpec>) -> String {
        let mut out = self.invoke(1, spec);
        out.extend(self.pass(SECOND));
        if starts(&out) > 0 { "n1".to_owned() } else { reserved(&out).unwrap().to.to_string() }
    }

    fn home(&self, namespace: &str) -> &str {
        self.node.quotas.members().home(namespace).as_str()
    }

    fn namespace_at(&self, home: &str) -> String {
        (0..).map(|number| format!("team{number}")).find(|namespace| self.home(namespace) == home).unwrap()
    }
}

fn starved() -> Health {
    Health { is_starved: true, ..Health::default() }
}

#[test]
fn a_broken_runtime_leaves_its_starts_to_a_peer_and_keeps_the_others() {
    for (spec, starter) in [(python(), "n2"), (spec(1), "n1")] {
        let mut rig = mesh(&["n2"]);
        rig.step(Input::RuntimeChecked { label: PYTHON, works: false });
        assert_eq!(rig.starter_of(&spec), starter);
    }
}

#[test]
fn a_sick_node_still_tries_what_no_other_can_run() {
    let mut rig = mesh(&["n2"]);
    rig.step(Input::RuntimeChecked { label: PYTHON, works: false });
    rig.hear_health("n2", Health { broken_runtimes: [PYTHON.to_owned()].into(), ..Health::default() });
    assert_eq!(rig.starter_of(&python()), "n1");
}

#[test]
fn code_that_fails_to_start_makes_no_node_sick() {
    let mut rig = mesh(&[]);
    for call in 0..20 {
        let mut out = rig.invoke(call, &python());
        out.extend(rig.pass(60 * SECOND));
        if let Some(container) = started(&out) {
            rig.step(Input::ContainerFailed { container, failure: StartFailure::Init });
        }
        rig.step(Input::PeriodBegan);
    }
    assert!(rig.node.verdicts().ailments.is_empty());
}

#[test]
fn the_warm_container_of_a_starved_or_unreachable_peer_is_not_asked_for() {
    let sicken: [fn(&mut Rig); 3] = [|_| {}, |rig| rig.hear_health("n2", starved()), |rig| rig.probe_without("n2")];
    let starters = sicken.map(|sicken| {
        let mut rig = mesh(&["n2", "n3"]);
        rig.advert("n2", &spec(1), FREE);
        sicken(&mut rig);
        rig.starter_of(&spec(1)) == "n2"
    });
    assert_eq!(starters, [true, false, false]);
}

#[test]
fn a_starved_home_gives_its_namespaces_up_and_gets_them_back() {
    let mut rig = mesh(&["n2", "n3"]);
    let namespace = rig.namespace_at("n2");
    rig.hear_health("n2", starved());
    assert_ne!(rig.home(&namespace), "n2");
    rig.hear_health("n2", Health::default());
    assert_eq!(rig.home(&namespace), "n2");
}

#[test]
fn a_home_moves_only_when_the_whole_side_has_lost_it() {
    let mut rig = mesh(&["n2", "n3"]);
    let namespace = rig.namespace_at("n2");
    rig.probe_without("n2");
    assert_eq!(rig.home(&namespace), "n2");
    rig.hear_health("n3", Health { unreached: [NodeId::new("n2")].into(), ..Health::default() });
    assert_ne!(rig.home(&namespace), "n2");
}

#[test]
fn a_node_that_hears_all_and_is_reached_by_none_has_no_majority() {
    let mut rig = mesh(&["n2", "n3"]);
    let majorities = ["n2", "n3"].map(|peer| {
        rig.hear_health(peer, Health { unreached: [NodeId::new("n1")].into(), ..Health::default() });
        rig.node.hosts().has_majority()
    });
    assert_eq!(majorities, [true, false]);
}

#[test]
fn a_node_admits_its_share_of_the_calls_while_their_home_does_not_answer() {
    for limit in [Limit::InvocationsPerMinute, Limit::ConcurrentInvocations] {
        let mut rig = mesh(&["n2", "n3"]);
        let namespace = rig.namespace_at("n2");
        let limits = Arc::new(Limits::of([(limit, 30)]));
        let mut out = rig.step(Input::LimitsChanged { namespace: namespace.as_str().into(), limits });
        for call in 0..15 {
            out.extend(rig.step(Input::CallArrived { namespace: namespace.as_str().into(), call, bytes: 0 }));
        }
        out.extend(rig.pass(11 * SECOND));
        let admitted = Vec::from_iter(pick!(out, Output::Admission { throttle, .. } => throttle.is_none()));
        assert_eq!(admitted, [[true; 10].as_slice(), &[false; 5]].concat(), "{limit:?}");
    }
}

#[test]
fn a_call_waits_for_its_only_host_that_falls_silent_if_that_was_starved() {
    for (health, refused_at_once) in [(starved(), 0), (Health::default(), 1)] {
        let mut rig = mesh(&["n2"]);
        let profile = Profile { labels: BTreeSet::from(["gpu".to_owned()]), ..rig.node.profile().clone() };
        rig.step(Input::PeerProfile { peer: NodeId::new("n2"), epoch: Epoch(1), profile: Arc::new(profile) });
        rig.hear_health("n2", health);
        rig.probe_without("nobody");
        rig.pass(10 * SECOND);
        rig.step(Input::PeerDown { peer: NodeId::new("n2"), epoch: Epoch(1) });
        let constraints = Constraints { require: vec!["gpu".to_owned()], ..Constraints::default() };
        let spec = Arc::new(ActionSpec { constraints, ..(*spec(1)).clone() });
        assert_eq!(refused(&rig.invoke(1, &spec)).len(), refused_at_once);
        assert_eq!(refused(&rig.pass(21 * SECOND)).len(), 1 - refused_at_once);
    }
}
