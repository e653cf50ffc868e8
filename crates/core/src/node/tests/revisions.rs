//! Newer revisions and deletions of an action.

use std::assert_matches;

use super::*;
use crate::output::Refusal;

#[test]
fn a_newer_revision_retires_the_containers_of_the_older() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    let out = rig.step(Input::ActionChanged { spec: newer(&spec) });
    assert!(removes(&out, container));
}

#[test]
fn a_run_of_the_older_revision_finishes_in_its_container() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.step(Input::ActionChanged { spec: newer(&spec) });
    assert_eq!(rig.state(container), Some(Lifecycle::Retiring));
    assert!(removes(&rig.finish(container, run, RunEnd::Answered), container));
}

#[test]
fn an_older_revision_never_replaces_a_newer() {
    let (mut rig, _, container) = Rig::new().with_warm(newer(&spec(1)));
    let out = rig.step(Input::ActionChanged { spec: spec(1) });
    assert!(out.is_empty(), "{out:?}");
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
}

#[test]
fn what_waits_runs_in_the_newer_revision_which_does_not_wait_for_a_start_of_the_older() {
    let (mut rig, spec, old) = Rig::new().with_start(spec(1));
    rig.created(old);
    let out = rig.step(Input::ActionChanged { spec: newer(&spec) });
    assert!(removes(&out, old), "{out:?}");
    let [(new, 2)] = starts_of(&out)[..] else { panic!("{out:?}") };
    assert_eq!(ran(&rig.comes_up(new)).map(|(id, _)| id), Some(ActivationId(1)));
}

/// Whoever makes the containers finds a newer one known, and tells of it before the start fails.
#[test]
fn a_call_that_read_its_action_a_moment_before_it_changed_runs_in_the_newest_revision() {
    let mut rig = Rig::new();
    let (old, new) = (spec(1), newer(&spec(1)));
    rig.step(Input::ActionChanged { spec: new.clone() });
    let container = started(&rig.invoke(1, &old)).unwrap();
    let mut out = rig.step(Input::ActionChanged { spec: new });
    out.extend(rig.step(Input::ContainerFailed { container, failure: crate::input::StartFailure::Engine }));
    assert_matches!(starts_of(&out)[..], [(_, 2)], "{out:?}");
    assert_eq!(refused(&out), []);
}

#[test]
fn what_a_grant_told_of_an_older_revision_is_forgotten() {
    let mut rig = Rig::new();
    let spec = spec(50);
    rig.peer("n2");
    let reserve = carried_unseen(&mut rig, &spec);
    rig.grant_held(&reserve, 1);
    assert!(rig.node.actions[&spec.action].lead.is_some());
    rig.step(Input::ActionChanged { spec: newer(&spec) });
    assert_eq!(reserved(&rig.invoke(2, &newer(&spec))), None);
}

/// A Reserve at `n2`, whose advert is withdrawn before the answer.
fn carried_unseen(rig: &mut Rig, spec: &Arc<ActionSpec>) -> SendReserve {
    rig.advert("n2", spec, FREE);
    let reserve = reserved(&rig.invoke(1, spec)).unwrap();
    rig.advert("n2", spec, Advert::default());
    reserve
}

#[test]
fn an_owner_refuses_an_older_revision_than_it_knows() {
    let mut rig = Rig::new();
    let newest = newer(&spec(1));
    rig.warm(&newest);
    let answer = rig.reserve(&newest, Ask { revision: 1, ..ASK });
    assert_eq!(denial(answer), Some(Denial::StaleRevision));
}

#[test]
fn a_reserve_that_waits_for_an_older_revision_is_denied_when_a_newer_comes() {
    let (mut rig, spec, ..) = Rig::new().with_run(spec(1));
    rig.reserve(&spec, Ask { wait_us: SECOND, ..ASK });
    let out = rig.step(Input::ActionChanged { spec: newer(&spec) });
    assert_eq!(denial(answered(&out)), Some(Denial::StaleRevision));
}

#[test]
fn a_lease_of_an_older_revision_takes_no_run_of_the_newer() {
    let (mut rig, spec, _) = Rig::new().with_lease(spec(1));
    assert_eq!(sent_run(&rig.invoke(2, &newer(&spec))), None);
}

#[test]
fn the_advert_of_the_older_revision_is_withdrawn() {
    let (mut rig, spec, _) = Rig::new().with_warm(spec(1));
    let out = rig.step(Input::ActionChanged { spec: newer(&spec) });
    let gone = Output::PublishAdvert { slot: 0, hash: spec.action_hash(), advert: Advert::default() };
    assert!(out.contains(&gone), "{out:?}");
}

#[test]
fn a_deletion_refuses_what_waits_and_retires_the_containers() {
    let (mut rig, spec, container, run) = Rig::new().with_run(spec(1));
    rig.invoke(2, &spec);
    let out = rig.step(Input::ActionDeleted { action: spec.action.clone(), revision: revision(2) });
    assert_eq!(refused(&out), [(2, Refusal::Deleted)]);
    assert!(removes(&rig.finish(container, run, RunEnd::Answered), container));
}

#[test]
fn a_deletion_denies_the_peers_that_wait() {
    let (mut rig, spec, ..) = Rig::new().with_run(spec(1));
    rig.reserve(&spec, Ask { wait_us: SECOND, ..ASK });
    let out = rig.step(Input::ActionDeleted { action: spec.action.clone(), revision: revision(2) });
    assert_eq!(denial(answered(&out)), Some(Denial::UnknownAction));
}

#[test]
fn a_deletion_older_than_the_action_changes_nothing() {
    let (mut rig, spec, container) = Rig::new().with_warm(newer(&spec(1)));
    rig.step(Input::ActionDeleted { action: spec.action.clone(), revision: revision(1) });
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
}

#[test]
fn a_container_that_comes_up_after_its_action_was_deleted_goes_at_once() {
    let (mut rig, spec, container) = Rig::new().with_start(spec(1));
    rig.step(Input::ActionDeleted { action: spec.action.clone(), revision: revision(2) });
    assert!(removes(&rig.step(Input::ContainerCreated { container }), container));
}

#[test]
fn one_that_a_peer_refuses_after_its_action_was_deleted_is_refused() {
    let (mut rig, spec, run) = Rig::new().with_run_sent(spec(1));
    rig.step(Input::ActionDeleted { action: spec.action.clone(), revision: revision(2) });
    let end = crate::input::RemoteEnd::Refused(crate::output::RunRefusal::Retiring);
    let out = rig.step(Input::RunAnswered { request: run.request.clone(), end });
    assert_eq!(refused(&out), [(2, Refusal::Deleted)]);
    assert_eq!(starts(&out), 0);
}

#[test]
fn a_call_that_comes_back_for_a_deleted_action_is_refused_as_that() {
    let (mut rig, spec, _) = Rig::new().with_warm(spec(1));
    rig.step(Input::ActionDeleted { action: spec.action.clone(), revision: revision(2) });
    assert_eq!(refused(&rig.invoke(1, &spec)), [(1, Refusal::Deleted)]);
    let anew = Arc::new(ActionSpec { revision: revision(3), ..spec.as_ref().clone() });
    assert!(refused(&rig.invoke(2, &anew)).is_empty(), "one made anew is another");
}

/// The containers that start, and of which revision.
fn starts_of(out: &[Output]) -> Vec<(u64, u64)> {
    pick!(out, Output::StartContainer { container, revision, .. } => (*container, revision.counter)).collect()
}
