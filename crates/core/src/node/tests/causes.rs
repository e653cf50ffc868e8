//! Every cold start and every refusal says why.

use std::assert_matches;

use super::pool::{Pool, functions};
use super::*;
use crate::cause::{ColdCause, Lack};
use crate::output::{IntentKind, IntentNotice, Refusal};
use crate::placement::Profile;

/// The cause that a run carries, which an event has to report too.
fn cause(out: &[Output]) -> ColdCause {
    let carried = out.iter().find_map(|output| match output {
        Output::RunLocal { cold, .. } | Output::SendRun(SendRun { cold, .. }) => cold.clone(),
        _ => None,
    });
    assert!(noted(out, |event| matches!(event, Event::ColdStart { cause, .. } if Some(cause) == carried.as_ref())));
    ColdCause::clone(&carried.unwrap())
}

fn lack(out: &[Output]) -> Option<Lack> {
    refused(out)
        .pop()
        .and_then(|(_, refusal)| if let Refusal::NoCapacity { lack, .. } = refusal { Some(lack) } else { None })
}

#[test]
fn a_first_call_finds_no_copy_and_one_behind_a_long_run_finds_all_busy() {
    let (mut pool, [f]) = (Pool::of(1024), functions());
    assert_eq!(cause(&pool.call(&f)), ColdCause::NoCopy);
    pool.pass(SECOND);
    assert_eq!(cause(&pool.call(&f)), ColdCause::AllBusy);
}

#[test]
fn a_call_of_an_evicted_action_learns_when_and_for_whom_but_not_after_a_later_expiry() {
    let (mut pool, [evicted, other]) = (Pool::of(256), functions());
    pool.run(&evicted);
    pool.run(&other);
    pool.pass(5 * SECOND - MS);
    let (at, for_action) = (NodeId::new("n1"), Some(other.action.clone()));
    assert_eq!(cause(&pool.run(&evicted)), ColdCause::Evicted { at, ago_us: 5 * SECOND, for_action });
    pool.pass(700 * SECOND);
    assert_eq!(cause(&pool.run(&evicted)), ColdCause::NoCopy);
}

#[test]
fn an_eviction_at_a_peer_is_known_from_its_intent() {
    let (mut pool, [f]) = (Pool::of(256), functions());
    pool.rig.peer("n2");
    let container = ContainerId { owner: NodeId::new("n2"), ..own(1) };
    let (hash, kind) = (f.action_hash(), IntentKind::Remove);
    let notice = IntentNotice { container, hash, round: 1, kind, urgent: true, window_us: 0, last_copy: true };
    pool.step(Input::IntentReceived { notice });
    let out = [pool.call(&f), pool.pass(SECOND)].concat();
    assert_matches!(cause(&out), ColdCause::Evicted { at, for_action: None, .. } if at.as_str() == "n2");
}

#[test]
fn a_start_after_a_denial_says_what_the_owner_answered() {
    for (denial, expected) in [
        (Denial::NoContainer, ColdCause::StaleAdvert),
        (Denial::NoCapacity, ColdCause::AllBusy),
        (Denial::Draining, ColdCause::Denied),
    ] {
        let (mut pool, [f]) = (Pool::of(256), functions());
        pool.rig.peer("n2");
        pool.rig.advert("n2", &f, Advert { paused: 1, ..Advert::default() });
        let request = reserved(&pool.call(&f)).unwrap().message.request;
        assert_eq!(cause(&pool.step(Input::ReserveDenied { request, denial })), expected);
    }
}

#[test]
fn a_start_at_a_peer_has_its_cause_at_the_origin() {
    let (mut pool, [f]) = (Pool::of(0), functions());
    pool.rig.peer("n2");
    pool.step(facts("n2", Room::free(256)));
    let reserve = reserved(&pool.call(&f)).unwrap();
    let out = pool.step(granted_by("n2", &reserve, Fence { epoch: Epoch(1), counter: 1 }, 1));
    assert_eq!(cause(&out), ColdCause::NoCopy);
}

#[test]
fn only_the_first_lease_on_a_container_that_was_started_for_peers_counts_as_a_cold_start() {
    let (mut owner, [f]) = (Pool::of(256), functions());
    let mut is_reused = |number| {
        let ask = Ask { number, start: true, wait_us: SECOND, ..ASK };
        let out = owner.rig.reserve_out("n2", &f, ask);
        let Some(ReserveAnswer::Granted { granted, .. }) = answered(&owner.settle(out)) else { panic!("denied") };
        owner.rig.release(granted.container.number, granted.fence, 0);
        granted.reused
    };
    assert_eq!([is_reused(1), is_reused(2)], [false, true]);

    let mut origin = Pool::of(0);
    origin.rig.peer("n2");
    origin.step(facts("n2", Room::free(256)));
    let reserve = reserved(&origin.call(&f)).unwrap();
    let mut grant = granted_by("n2", &reserve, Fence { epoch: Epoch(1), counter: 1 }, 1);
    if let Input::ReserveGranted { granted, .. } = &mut grant {
        granted.reused = true;
    }
    let out = origin.step(grant);
    assert!(sent_run(&out).unwrap().cold.is_none() && !noted(&out, |e| matches!(e, Event::ColdStart { .. })));
}

#[test]
fn a_refusal_says_what_the_call_lacked() {
    let (mut pool, [busy, other]) = (Pool::of(256), functions());
    pool.call(&busy);
    pool.call(&other);
    assert_eq!(lack(&pool.pass(10 * SECOND)), Some(Lack::Memory));
    pool.call(&busy);
    assert_eq!(lack(&pool.pass(65 * SECOND)), Some(Lack::Slot));
    pool.call(&Arc::new(ActionSpec { memory_mb: 512, ..(*named("ns", "large", 1)).clone() }));
    assert_eq!(lack(&pool.pass(65 * SECOND)), Some(Lack::LargeNode));
    let mut hung = Rig::new();
    hung.invoke(1, &busy);
    assert_eq!(lack(&hung.pass(65 * SECOND)), Some(Lack::Engine));
}

#[test]
fn a_service_with_all_its_instances_lacks_concurrency_if_they_are_up_and_else_their_start() {
    let mut spec = service(1);
    Arc::make_mut(&mut spec).constraints.instances = Some(1);
    let full = Advert { warm: 1, ..Advert::EMPTY };
    let starting = Advert { starting: 1, ..Advert::EMPTY };
    for (advert, lacked) in [(full, Lack::Concurrency { slots: 1, instances: 1 }), (starting, Lack::Engine)] {
        let (mut rig, spec) = Rig::new().beside(spec.clone(), advert);
        let (peer, profile) = (NodeId::new("n2"), Arc::new(Profile { memory_mb: 4096, ..Profile::default() }));
        rig.step(Input::PeerProfile { peer, epoch: Epoch(1), profile });
        let mut out = rig.invoke(1, &spec);
        let mut lacks = None;
        for _ in 0..200 {
            let reserves = Vec::from_iter(pick!(out, Output::SendReserve(send) => send.request.clone()));
            out = reserves.iter().flat_map(|request| rig.step(denied(request, Denial::NoCapacity))).collect();
            out.extend(rig.pass(SECOND));
            lacks = lacks.or(lack(&out));
        }
        assert_eq!(lacks, Some(lacked));
    }
}
