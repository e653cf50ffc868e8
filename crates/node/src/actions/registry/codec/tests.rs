//! Pins the stored form, which peers read too.

#![allow(clippy::unwrap_used)]

use std::assert_matches;

use embermesh_core::schedule::{Missed, Overlap, Policy};
use embermesh_types::action::EntryRevision;
use embermesh_types::event_api::Timing;
use embermesh_types::name::EntityName;

use super::*;
use crate::actions::registry::entity::{Entity, NamespaceLimits, Package, Rule, Trigger};
use crate::actions::registry::tests::parsed;
use crate::actions::registry::{Change, Metadata, PackageChange, RegistryError, RuleChange, ScheduleChange};

fn revision(counter: u64) -> EntryRevision {
    EntryRevision { counter, node_id: "n1".to_owned() }
}

fn name(name: &str) -> EntityName {
    EntityName::new("guest", name)
}

fn next(live: Option<&Head>, change: Change) -> Result<Entity, RegistryError> {
    changed(change, ("guest", "a"), live, revision(live.map_or(1, |live| live.revision.counter + 1)), 1)?.try_into()
}

#[test]
fn a_rule_is_stored_as_two_components_and_the_birth_of_its_trigger() {
    let trigger = parsed::<Trigger>(&json!({"kind": "trigger", "born": revision(1)}));
    assert_eq!(next(None, Change::Trigger(Metadata::default())).unwrap(), Entity::Trigger(trigger.clone()));

    let rule =
        parsed::<Rule>(&json!({"kind": "rule", "components": [name("t"), name("f")], "active_for": revision(1)}));
    assert_eq!((&rule.trigger, &rule.action, rule.is_active_for(&trigger)), (&name("t"), &name("f"), true));
    let change = RuleChange {
        trigger: Some(name("t")),
        action: Some(name("f")),
        active_for: Some(revision(1)),
        ..RuleChange::default()
    };
    assert_eq!(next(None, Change::Rule(change)).unwrap(), Entity::Rule(rule.clone()));

    let disabled = next(Some(&rule), Change::Rule(RuleChange::default())).unwrap().typed::<Rule>().unwrap();
    assert_eq!((&disabled.action, disabled.is_active_for(&trigger)), (&name("f"), false));
}

#[test]
fn a_schedule_keeps_what_a_change_leaves_out_and_is_born_again_only_by_a_move() {
    let timing = Timing { every: Some("5m".to_owned()), ..Timing::default() };
    let schedule = parsed::<Schedule>(&json!({
        "kind": "schedule", "components": [name("f")], "born": revision(1), "timing": timing, "missed": "latest",
        "catch_up": 3, "overlap": "run", "paused": true, "since_ms": 7,
    }));
    let policy = Policy { missed: Missed::Latest, catch_up: 3, overlap: Overlap::Run };
    let change = ScheduleChange {
        target: Some(name("f")),
        timing: Some(timing.clone()),
        missed: Some(policy.missed),
        catch_up: Some(policy.catch_up),
        overlap: Some(policy.overlap),
        is_paused: Some(true),
        since_ms: Some(7),
        ..ScheduleChange::default()
    };
    assert_eq!(next(None, Change::Schedule(change.into())).unwrap(), Entity::Schedule(schedule.clone()));

    for (moves, born) in [(false, 1), (true, 2)] {
        let change = Change::Schedule(ScheduleChange { moves, ..ScheduleChange::default() }.into());
        let after = next(Some(&schedule), change).unwrap().typed::<Schedule>().unwrap();
        assert_eq!((&after.target, &after.timing, after.policy), (&name("f"), &timing, policy));
        assert_eq!((after.is_paused, after.since_ms, after.born.counter), (true, 7, born));
    }
}

#[test]
fn a_change_of_a_rule_or_a_schedule_that_was_deleted_meanwhile_makes_no_entity() {
    for change in [Change::Rule(RuleChange::default()), Change::Schedule(Box::default())] {
        assert_matches!(next(None, change), Err(RegistryError::NotFound { .. }));
    }
}

#[test]
fn a_package_that_an_early_version_has_published_is_not_shared_until_a_change_says_so() {
    let early = parsed::<Package>(&json!({"kind": "package", "publish": true, "of a newer version": 1}));
    assert!(early.is_published() && !early.is_shared);
    let change = Change::Package(PackageChange { is_shared: Some(true), ..PackageChange::default() });
    let shared = next(Some(&early), change).unwrap().typed::<Package>().unwrap();
    assert!(shared.is_shared);
    assert_eq!(json!(shared.stored.further), json!({"shared": true, "of a newer version": 1}));
}

#[test]
fn a_secret_is_stored_as_a_parameter_and_limits_as_annotations() {
    let secret = parsed::<Secret>(&json!({"kind": "secret", "parameters": [{"key": "value", "value": "v"}]}));
    assert_eq!((secret.value.as_deref(), secret.parameters.len()), (Some("v"), 0));
    assert_eq!(next(None, Change::Secret { value: "v".to_owned(), key: None }).unwrap(), Entity::Secret(secret));

    let set = vec![KeyValue::new("containers", json!(2))];
    let limits = parsed::<NamespaceLimits>(&json!({"kind": "limits", "annotations": set}));
    assert_eq!(limits.limits.get(embermesh_core::quota::Limit::Containers), Some(2));
    assert_eq!(next(None, Change::Limits { set, dropped: Vec::new() }).unwrap(), Entity::Limits(limits));
}
