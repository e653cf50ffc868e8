#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use embermesh_store::journal::{Entry, Step};
use embermesh_store::{RedbStore, StoredKind};
use embermesh_types::action::{self, KeyValue, Kind};
use serde_json::{Value, json};

use super::entity::{CodeRef, Secret};
use super::*;

mod conflicts;
mod services;

/// The built-in action `guest/a`, but for these fields of its stored entry.
pub(crate) fn parsed<T: Collected>(fields: &Value) -> Arc<T> {
    let mut entry = json!({
        "namespace": "guest", "name": "a", "revision": {"counter": 1, "node_id": "n1"}, "version": "0.0.1",
        "kind": "builtin:1", "limits": action::Limits::default(), "updated_ms": 1,
    });
    entry.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    Entity::try_from(wire::decode(entry.to_string().as_bytes()).unwrap()).unwrap().typed().unwrap()
}

fn stored(entity: &Entity) -> StoredEntry {
    StoredEntry::clone(&entity.stored)
}

fn as_action(entity: &Entity) -> Arc<Action> {
    entity.typed().unwrap()
}

fn limits() -> RegistryLimits {
    RegistryLimits::from(&LimitsSection::default())
}

fn registry_of(node_id: &str) -> Registry {
    Registry::load(Arc::new(RedbStore::in_memory().unwrap()), node_id, 0, limits()).unwrap()
}

fn echo() -> ActionChange {
    ActionChange { kind: Some(Kind::Builtin), main: Some("echo".to_owned()), ..ActionChange::default() }
}

fn python() -> ActionChange {
    let code = CodeRef { hash: embermesh_store::code::hash(b"def main(): pass"), bytes: 16, ..CodeRef::default() };
    ActionChange { kind: Some(Kind::Python), code: Some(code), ..ActionChange::default() }
}

fn pair(key: &str, value: Value) -> KeyValue {
    KeyValue::new(key, value)
}

/// Merges another registry's entry and returns the entries that were accepted.
fn take(registry: &Registry, entry: &Entity) -> Vec<Entity> {
    registry.merge(vec![stored(entry)]).newer
}

fn create(change: ActionChange) -> Result<Entity, RegistryError> {
    registry_of("n1").create("guest", "a", change, 1)
}

fn with_limits(set: impl FnOnce(&mut LimitsChange)) -> Result<Entity, RegistryError> {
    let mut change = python();
    set(&mut change.limits);
    create(change)
}

#[test]
fn a_new_action_has_the_first_version_and_the_defaults() {
    let registry = registry_of("n1");
    let entry = registry.create("guest", "hello", echo(), 77).unwrap();
    assert_eq!((entry.version.as_str(), entry.updated_ms, entry.is_deleted()), ("0.0.1", 77, false));
    assert_eq!(entry.revision, EntryRevision { counter: 77_000, node_id: "n1".to_owned() });
    assert_eq!(entry.stored.limits, action::Limits::default());
    assert!(Arc::ptr_eq(&registry.get("guest", "hello").unwrap().stored, &entry.stored));
    assert!(registry.get("guest", "hell").is_none() && registry.get("other", "hello").is_none());
}

#[test]
fn a_node_that_has_lost_what_it_knew_gives_no_revision_out_again() {
    let life = |epoch| Registry::load(Arc::new(RedbStore::in_memory().unwrap()), "n1", epoch, limits()).unwrap();
    let before = life(1_000).create("guest", "a", echo(), 1).unwrap();
    let lost = life(2_000);
    let again = lost.create("guest", "a", python(), 2).unwrap();
    assert!(again.revision > before.revision, "{} after {}", again.revision, before.revision);
    let next = lost.update("guest", "a", echo(), false, 3).unwrap();
    assert!(next.revision > again.revision);
}

#[test]
fn creating_what_exists_is_a_conflict_and_changes_nothing() {
    let registry = registry_of("n1");
    let first = registry.create("guest", "a", echo(), 1).unwrap();
    let error = registry.create("guest", "a", python(), 2).unwrap_err();
    assert_matches!(error, RegistryError::Conflict { .. }, "{error}");
    assert_eq!(registry.get("guest", "a").unwrap(), first);
}

#[test]
fn updating_what_is_missing_is_an_error_unless_it_may_be_made() {
    let registry = registry_of("n1");
    let error = registry.update("guest", "a", echo(), false, 1).unwrap_err();
    assert!(matches!(&error, RegistryError::NotFound { .. }) && error.to_string().contains("`guest/a`"), "{error}");
    assert_eq!(registry.update("guest", "a", echo(), true, 1).unwrap().version, "0.0.1");
}

#[test]
fn an_update_merges_and_raises_the_patch_version() {
    let registry = registry_of("n1");
    let mut first = python();
    first.main = Some("go".to_owned());
    first.limits.memory = Some(128);
    first.metadata.parameters = Some(vec![pair("p", json!(1)), pair("q", json!(2))]);
    first.metadata.annotations = Some(vec![pair("kept", json!(1)), pair("changed", json!(1))]);
    let before = registry.create("guest", "a", first, 1).unwrap();
    let change = ActionChange {
        limits: LimitsChange { timeout: Some(5_000), ..LimitsChange::default() },
        metadata: Metadata {
            parameters: Some(vec![pair("q", json!(3))]),
            ..Metadata::annotated(vec![pair("changed", json!(2)), pair("new", json!(3))])
        },
        ..ActionChange::default()
    };
    let after = registry.update("guest", "a", change, false, 2).unwrap();
    assert_eq!((after.version.as_str(), after.revision.counter), ("0.0.2", 2_000));
    assert_eq!(
        (after.stored.kind, &after.stored.main, &after.stored.code_hash),
        (StoredKind::Action(Kind::Python), &before.stored.main, &before.stored.code_hash)
    );
    assert_eq!((after.stored.limits.memory, after.stored.limits.timeout), (128, 5_000));
    assert_eq!(*after.parameters, [pair("q", json!(3))]);
    assert_eq!(*after.annotations, [pair("kept", json!(1)), pair("changed", json!(2)), pair("new", json!(3))]);
}

#[test]
fn a_change_of_kind_drops_the_old_kinds_main_and_built_ins_have_no_code() {
    let registry = registry_of("n1");
    registry.create("guest", "a", echo(), 1).unwrap();
    assert_eq!(registry.update("guest", "a", python(), false, 2).unwrap().stored.main, "");
    let back = ActionChange { kind: Some(Kind::Builtin), ..ActionChange::default() };
    let entry = registry.update("guest", "a", back, false, 3).unwrap();
    assert_eq!((&entry.stored.code_hash, entry.stored.code_bytes), (&None, 0));
}

#[test]
fn a_deleted_action_is_gone_but_its_tombstone_stays() {
    let registry = registry_of("n1");
    let mut change = python();
    change.metadata.parameters = Some(vec![pair("secret", json!("s"))]);
    let entry = registry.create("guest", "a", change, 1).unwrap();
    let deleted = registry.delete(Collection::Actions, "guest", "a", 2).unwrap();
    assert_eq!(deleted.last, entry);
    assert!(deleted.tombstones[0].is_deleted() && deleted.tombstones[0].revision > entry.revision);
    assert!(deleted.tombstones[0].parameters.is_empty() && deleted.tombstones[0].stored.code_hash.is_none());
    assert!(registry.get("guest", "a").is_none());
    assert_eq!(registry.get_any("guest", "a").unwrap(), deleted.tombstones[0]);
    assert_eq!((registry.count("guest"), registry.total()), (0, 0));
    assert!(registry.list("guest", 0, 10).is_empty());
    assert_matches!(registry.delete(Collection::Actions, "guest", "a", 3).unwrap_err(), RegistryError::NotFound { .. });
    let again = registry.create("guest", "a", echo(), 4).unwrap();
    assert_eq!((again.revision.counter, again.version.as_str()), (4_000, "0.0.1"));
}

#[test]
fn the_registry_is_the_same_after_a_restart() {
    let store = Arc::new(RedbStore::in_memory().unwrap());
    let registry = Registry::load(store.clone(), "n1", 1, limits()).unwrap();
    registry.create("guest", "a", echo(), 1).unwrap();
    registry.create("guest", "b", python(), 2).unwrap();
    registry.delete(Collection::Actions, "guest", "a", 3).unwrap();
    let again = Registry::load(store, "n1", 1, limits()).unwrap();
    assert_eq!(again.digest(), registry.digest());
    assert_eq!(again.get_any("guest", "a"), registry.get_any("guest", "a"));
    assert_eq!(again.list("guest", 0, 9), registry.list("guest", 0, 9));
}

#[test]
fn of_what_a_full_disk_refuses_that_of_peers_is_known_and_written_later() {
    let store = Arc::new(Refusing { inner: RedbStore::in_memory().unwrap(), full: AtomicBool::new(true) });
    let registry = Registry::load(store.clone(), "n1", 1, limits()).unwrap();
    let digest = registry.digest();
    assert_matches!(registry.create("guest", "a", echo(), 1).unwrap_err(), RegistryError::Store(_));
    assert!(registry.get_any("guest", "a").is_none());
    assert_eq!(registry.digest(), digest);
    let foreign = create(echo()).unwrap();
    assert_eq!(take(&registry, &foreign), std::slice::from_ref(&foreign));
    registry.store_merged().unwrap_err();
    assert!(registry.get_any("guest", "a").as_ref() == Some(&foreign) && registry.has_unstored());
    store.full.store(false, Ordering::Relaxed);
    registry.store_merged().unwrap();
    assert!(!registry.has_unstored());
    let again = Registry::load(store, "n1", 2, limits()).unwrap();
    assert_eq!(again.get_any("guest", "a"), Some(foreign));
}

#[test]
fn lists_show_what_changed_last_first() {
    let registry = registry_of("n1");
    for (name, at) in [("a", 1), ("b", 3), ("c", 2), ("d", 3)] {
        registry.create("guest", name, echo(), at).unwrap();
    }
    registry.create("other", "z", echo(), 9).unwrap();
    let names = |skip, limit| -> Vec<_> {
        registry.list("guest", skip, limit).iter().map(|entry| entry.name.clone()).collect()
    };
    assert_eq!(names(0, 10), ["b", "d", "c", "a"]);
    assert_eq!(names(1, 2), ["d", "c"]);
    assert_eq!(names(4, 10), [""; 0]);
    assert_eq!((registry.count("guest"), registry.total()), (4, 5));
}

#[test]
fn of_two_revisions_the_larger_wins_whatever_comes_first() {
    let (a, b) = (registry_of("n1"), registry_of("n2"));
    let of_a = a.create("guest", "x", echo(), 1).unwrap();
    let of_b = b.create("guest", "x", python(), 1).unwrap();
    assert_eq!(of_a.revision.counter, of_b.revision.counter);
    assert_eq!(take(&a, &of_b), std::slice::from_ref(&of_b));
    assert!(take(&b, &of_a).is_empty() && take(&b, &of_b).is_empty());
    assert_eq!(a.get("guest", "x"), Some(of_b));
    assert_eq!(a.digest(), b.digest());
    let next = a.update("guest", "x", echo(), false, 2).unwrap();
    assert_eq!(next.revision.counter, 2_000);
}

#[test]
fn a_deletion_reaches_a_peer_and_an_older_entry_does_not_come_back() {
    let (a, b) = (registry_of("n1"), registry_of("n2"));
    let entry = a.create("guest", "x", echo(), 1).unwrap();
    take(&b, &entry);
    let deleted = a.delete(Collection::Actions, "guest", "x", 2).unwrap();
    take(&b, &deleted.tombstones[0]);
    assert!(b.get("guest", "x").is_none());
    assert!(take(&b, &entry).is_empty());
    assert!(b.get("guest", "x").is_none());
}

#[test]
fn the_digest_depends_on_what_is_known_and_not_on_the_way_there() {
    let (a, b) = (registry_of("n1"), registry_of("n1"));
    assert_eq!(a.digest(), 0);
    let one = a.create("guest", "1", echo(), 1).unwrap();
    let after_one = a.digest();
    let two = a.create("guest", "2", echo(), 1).unwrap();
    let one_again = a.update("guest", "1", echo(), false, 2).unwrap();
    take(&b, &two);
    assert_ne!(a.digest(), b.digest());
    take(&b, &one_again);
    assert_eq!(a.digest(), b.digest());
    let c = registry_of("n3");
    take(&c, &one);
    assert_eq!(c.digest(), after_one);
}

#[test]
fn exchanging_what_the_other_lacks_makes_two_nodes_equal() {
    let (a, b) = (registry_of("n1"), registry_of("n2"));
    for name in ["1", "2", "3"] {
        a.create("guest", name, echo(), 1).unwrap();
    }
    b.create("guest", "3", echo(), 1).unwrap();
    b.create("guest", "4", echo(), 1).unwrap();
    a.delete(Collection::Actions, "guest", "2", 5).unwrap();
    let to_b = a.newer_than(&[], &b.summary(&[]));
    let to_a = b.newer_than(&[], &a.summary(&[]));
    assert_eq!((to_b.len(), to_a.len()), (2, 2));
    let owned = |entries: Vec<Entity>| entries.iter().map(stored).collect();
    assert_eq!(a.merge(owned(to_a)).newer.len(), 2);
    assert_eq!(b.merge(owned(to_b)).newer.len(), 2);
    assert_eq!(a.digest(), b.digest());
    assert!(a.newer_than(&[], &b.summary(&[])).is_empty());
    assert!(b.get_any("guest", "2").unwrap().is_deleted());
}

#[test]
fn one_change_among_thousands_shows_in_one_group_and_one_small_bucket() {
    let [a, b] = ["n1", "n2"].map(registry_of);
    let first = stored(&create(echo()).unwrap());
    let all = Vec::from_iter((0..5_000).map(|number| StoredEntry { name: number.to_string(), ..first.clone() }));
    a.merge(all.clone());
    b.merge(all.into_iter().rev().collect());
    let differing = |groups: &[u32]| {
        let digests = a.digests(groups).into_iter().zip(b.digests(groups));
        Vec::from_iter(hash_tree::parts_of(groups).zip(digests).filter(|(_, (a, b))| a != b).map(|(part, _)| part))
    };
    let tombstones = a.delete(Collection::Actions, "guest", "7", 2).unwrap().tombstones;
    let buckets = differing(&differing(&[]));
    assert!(buckets.len() == 1 && b.summary(&buckets).len() < 10, "{buckets:?}");
    assert_eq!(a.newer_than(&buckets, &b.summary(&buckets)), tombstones);
    take(&b, &tombstones[0]);
    assert_eq!((differing(&[]).len(), b.summary(&[]).len()), (0, 5_000));
}

#[test]
fn a_batch_takes_the_newest_of_each_and_leaves_out_what_does_not_fit() {
    let (a, b) = (registry_of("n1"), registry_of("n2"));
    let first = a.create("guest", "x", echo(), 1).unwrap();
    let second = a.update("guest", "x", echo(), false, 2).unwrap();
    let mut bad = stored(&first);
    bad.name = "../x".to_owned();
    let batch = vec![stored(&second), bad, stored(&first)];
    let merged = b.merge(batch.clone());
    assert_eq!(merged.newer, std::slice::from_ref(&second));
    assert_matches!(merged.refused.as_slice(), [RegistryError::BadName { .. }]);
    assert_eq!(b.digest(), a.digest());
    assert!(b.merge(batch).newer.is_empty());
}

#[test]
fn a_full_registry_says_so_and_still_takes_changes() {
    let limits = RegistryLimits { actions_max: 2, ..limits() };
    let registry = Registry::load(Arc::new(RedbStore::in_memory().unwrap()), "n1", 1, limits).unwrap();
    registry.create("guest", "a", echo(), 1).unwrap();
    registry.create("guest", "b", echo(), 1).unwrap();
    let error = registry.create("guest", "c", echo(), 1).unwrap_err();
    assert_matches!(error, RegistryError::Full { entries: 2 }, "{error}");
    let mut foreign = stored(&registry.get("guest", "a").unwrap());
    foreign.name = "c".to_owned();
    assert_matches!(registry.merge(vec![foreign]).refused.as_slice(), [RegistryError::Full { .. }]);
    registry.update("guest", "a", echo(), false, 2).unwrap();
    registry.delete(Collection::Actions, "guest", "b", 3).unwrap();
    registry.create("guest", "c", echo(), 4).unwrap();
    assert_matches!(registry.create("guest", "b", echo(), 5), Err(RegistryError::Full { .. }));
}

#[test]
fn all_nodes_forget_the_same_old_tombstones_and_the_name_can_be_used_again() {
    let limits = RegistryLimits { tombstones_max: 2, ..limits() };
    let store = Arc::new(RedbStore::in_memory().unwrap());
    let a = Registry::load(store.clone(), "n1", 1, limits.clone()).unwrap();
    let b = Registry::load(Arc::new(RedbStore::in_memory().unwrap()), "n2", 1, limits).unwrap();
    take(&b, &a.create("guest", "0", echo(), 0).unwrap());
    let mut tombstones = Vec::new();
    for at in 0..4 {
        a.update("guest", &at.to_string(), echo(), true, at).unwrap();
        tombstones.extend(a.delete(Collection::Actions, "guest", &at.to_string(), at).unwrap().tombstones);
    }
    let taken: Vec<_> = tombstones.iter().rev().map(|tombstone| take(&b, tombstone).len()).collect();
    assert_eq!((taken, b.digest(), b.total()), (vec![1, 1, 0, 1], a.digest(), 0));
    a.store_merged().unwrap();
    assert_eq!((store.load_actions().unwrap().len(), a.has_unstored()), (2, false));
    assert!(a.create("guest", "0", echo(), 9).unwrap().revision > tombstones[0].revision);
}

#[test]
fn an_unknown_limit_is_refused_unless_a_newer_version_has_stored_it() {
    let registry = registry_of("n1");
    let limited = |gpus| ActionChange { further_limits: [("gpus".to_owned(), gpus)].into(), ..echo() };
    let mut newer = stored(&create(limited(Value::Null)).unwrap());
    newer.limits.further.insert("gpus".to_owned(), json!(2));
    registry.merge(vec![newer]);
    registry.update("guest", "a", limited(json!(2)), false, 2).unwrap();
    let refused = registry.update("guest", "a", limited(json!(3)), false, 3).unwrap_err();
    assert!(refused.to_string().contains("`gpus`"), "{refused}");
}

#[test]
fn names_that_openwhisk_does_not_allow_are_refused() {
    let registry = registry_of("n1");
    for bad in ["", " a", "a ", "-a", ".a", "a/b/c", "a\nb", "ä", "a\0", &"a".repeat(257)] {
        let error = registry.create("guest", bad, echo(), 1).unwrap_err();
        assert_matches!(error, RegistryError::BadName { what: "action name", .. }, "{bad:?}: {error}");
        let error = registry.create(bad, "a", echo(), 1).unwrap_err();
        assert_matches!(error, RegistryError::BadName { what: "namespace", .. }, "{bad:?}: {error}");
    }
    for good in ["a", "_", "7", "a b", "a@b.c-d_e", &"a".repeat(256)] {
        registry.create("guest", good, echo(), 1).unwrap();
    }
}

#[test]
fn limits_out_of_range_are_refused_with_the_range() {
    let refused = |result: Result<_, RegistryError>| result.unwrap_err().to_string();
    assert!(refused(with_limits(|l| l.memory = Some(64))).starts_with("memory 64 MB is out of range: use 128 to 512"));
    assert!(refused(with_limits(|l| l.memory = Some(513))).contains("128 to 512"));
    assert!(refused(with_limits(|l| l.timeout = Some(99))).contains("100 to 3600000"));
    assert!(refused(with_limits(|l| l.timeout = Some(3_600_001))).contains("100 to 3600000"));
    assert!(refused(with_limits(|l| l.concurrency = Some(0))).contains("1 to 500"));
    assert!(refused(with_limits(|l| l.concurrency = Some(501))).contains("1 to 500"));
    assert!(refused(with_limits(|l| l.logs = Some(11))).contains("0 to 10"));
    let most = LimitsChange { memory: Some(512), timeout: Some(3_600_000), concurrency: Some(500), logs: Some(0) };
    with_limits(|l| *l = most).unwrap();
}

#[test]
fn limits_follow_the_configuration() {
    let section = LimitsSection {
        memory_max_mb: Some(2_048),
        timeout_max: Some(Duration::from_secs(900)),
        ..LimitsSection::default()
    };
    let store = Arc::new(RedbStore::in_memory().unwrap());
    let registry = Registry::load(store, "n1", 1, RegistryLimits::from(&section)).unwrap();
    let mut change = echo();
    (change.limits.memory, change.limits.timeout) = (Some(2_048), Some(900_000));
    registry.create("guest", "a", change, 1).unwrap();
}

#[test]
fn actionloop_refuses_concurrency() {
    let mut change = python();
    change.kind = Some(Kind::ActionLoop);
    create(change.clone()).unwrap();
    change.limits.concurrency = Some(2);
    let error = create(change).unwrap_err();
    assert_matches!(error, RegistryError::NotConcurrent { concurrency: 2, .. }, "{error}");
}

#[test]
fn an_image_goes_with_kind_blackbox_and_with_no_other() {
    let of = |kind, image: Option<&str>| {
        create(ActionChange { kind: Some(kind), image: image.map(str::to_owned), ..echo() })
    };
    of(Kind::Blackbox, Some("host.example:5000/path/name:1.2@sha256:00")).unwrap();
    for (kind, image) in [(Kind::Blackbox, None), (Kind::Builtin, Some("a"))] {
        assert_matches!(of(kind, image).unwrap_err(), RegistryError::ImageAndKind { .. });
    }
    for bad in ["", "a b", "-a", "/a", "a/../b", "a\n", &"a".repeat(600)] {
        assert_matches!(of(Kind::Blackbox, Some(bad)).unwrap_err(), RegistryError::BadImage { .. }, "{bad}");
    }
}

#[test]
fn code_is_needed_by_all_kinds_but_builtin_and_images_and_bounded() {
    for kind in Kind::ALL.into_iter().filter(|kind| !matches!(kind, Kind::Builtin | Kind::Blackbox)) {
        let error = create(ActionChange { kind: Some(kind), ..ActionChange::default() }).unwrap_err();
        assert_matches!(error, RegistryError::CodeMissing { .. }, "{kind}: {error}");
    }
    assert_matches!(create(ActionChange::default()).unwrap_err(), RegistryError::KindMissing);
    let with_code = |hash: &str, bytes| {
        create(ActionChange { code: Some(CodeRef { hash: hash.to_owned(), bytes, ..CodeRef::default() }), ..python() })
    };
    let limit = 48 * 1024 * 1024;
    let hash = embermesh_store::code::hash(b"");
    with_code(&hash, limit).unwrap();
    assert_matches!(with_code(&hash, limit + 1).unwrap_err(), RegistryError::CodeTooLarge { .. });
    assert_matches!(with_code("../../x", 1).unwrap_err(), RegistryError::BadCodeHash { .. });
}

#[test]
fn built_in_actions_are_those_that_ship() {
    for main in BUILTINS.into_iter().chain([""]) {
        create(ActionChange { main: Some(main.to_owned()), ..echo() }).unwrap();
    }
    let error = create(ActionChange { main: Some("format-disk".to_owned()), ..echo() }).unwrap_err();
    assert!(error.to_string().contains("`format-disk`") && error.to_string().contains("echo, sleep"), "{error}");
}

#[test]
fn parameters_and_annotations_are_bounded_together() {
    let half = vec![pair("k", json!("x".repeat(600_000)))];
    let metadata = Metadata { parameters: Some(half.clone()), ..Metadata::default() };
    create(ActionChange { metadata: metadata.clone(), ..echo() }).unwrap();
    let both = ActionChange { metadata: Metadata { annotations: Some(half), ..metadata }, ..echo() };
    let error = create(both).unwrap_err();
    assert_matches!(error, RegistryError::MetadataTooLarge { .. }, "{error}");
    let main = ActionChange { main: Some("m".repeat(1_025)), ..python() };
    assert_matches!(create(main).unwrap_err(), RegistryError::MainTooLong { .. });
}

#[test]
fn the_annotation_max_concurrent_sets_the_concurrency_unless_the_limit_is_given() {
    let with = |value: Value, concurrency| {
        let mut change = python();
        change.metadata.annotations = Some(vec![pair("max-concurrent", value)]);
        change.limits.concurrency = concurrency;
        create(change)
    };
    assert_eq!(with(json!(50), None).unwrap().stored.limits.concurrency, 50);
    assert_eq!(with(json!("50"), None).unwrap().stored.limits.concurrency, 50);
    assert_eq!(with(json!(50), Some(7)).unwrap().stored.limits.concurrency, 7);
    assert_matches!(with(json!(501), None).unwrap_err(), RegistryError::OutOfRange { .. });
    for bad in [json!("many"), json!(-1), json!(1.5), json!(null), json!(true), json!(5_000_000_000u64)] {
        let error = with(bad.clone(), None).unwrap_err();
        assert_matches!(&error, RegistryError::BadAnnotation { .. }, "{bad}: {error}");
    }
}

#[test]
fn a_word_for_a_boolean_leaves_no_action_unguarded() {
    for (key, given, stored) in [
        ("provide-api-key", json!("no"), json!(false)),
        ("provide-api-key", json!("False"), json!(false)),
        ("provide-api-key", json!("please"), json!("please")),
        ("final", json!("yes"), json!(true)),
        ("final", json!("true"), json!(true)),
        ("final", json!(1), json!(true)),
        ("require-whisk-auth", json!("True"), json!(true)),
        ("require-whisk-auth", json!("no"), json!("no")),
        ("require-whisk-auth", json!(1), json!(1)),
        ("web-export", json!("yes"), json!("yes")),
    ] {
        let metadata = Metadata::annotated(vec![pair(key, given.clone())]);
        let entry = create(ActionChange { metadata, ..python() }).unwrap();
        assert_eq!(entry.annotations[0].value.read(), Some(stored), "{key} {given}");
    }
}

#[test]
fn the_annotation_idempotent_is_a_yes_or_a_no_however_it_is_written() {
    let with = |value: Value| {
        create(ActionChange { metadata: Metadata::annotated(vec![pair("idempotent", value)]), ..python() })
    };
    for (value, said) in [(json!(true), true), (json!("Yes"), true), (json!(1), true), (json!("false"), false)] {
        let entry = with(value).unwrap();
        assert_eq!((entry.annotations[0].value.read(), as_action(&entry).idempotent()), (Some(said), said));
    }
    for bad in [json!("maybe"), json!(null), json!({})] {
        let error = with(bad).unwrap_err().to_string();
        assert!(error.contains("idempotent") && error.contains("true or false"), "{error}");
    }
}

#[test]
fn a_concurrency_set_by_annotation_stays_until_it_is_changed() {
    let registry = registry_of("n1");
    let mut change = python();
    change.metadata.annotations = Some(vec![pair("max-concurrent", json!(50))]);
    registry.create("guest", "a", change, 1).unwrap();
    let other = ActionChange { metadata: Metadata::annotated(vec![pair("note", json!(1))]), ..ActionChange::default() };
    assert_eq!(registry.update("guest", "a", other, false, 2).unwrap().stored.limits.concurrency, 50);
    let mut explicit = ActionChange::default();
    explicit.limits.concurrency = Some(3);
    assert_eq!(registry.update("guest", "a", explicit, false, 3).unwrap().stored.limits.concurrency, 3);
}

#[test]
fn new_code_has_the_usual_function_and_annotations_can_be_dropped() {
    let registry = registry_of("n1");
    let metadata = Metadata::annotated(vec![pair("a", 1.into()), pair("b", 2.into())]);
    let first = ActionChange { main: Some("run".to_owned()), metadata, ..python() };
    registry.create("guest", "x", first, 1).unwrap();
    let dropped = ActionChange { drop_annotations: vec!["a".to_owned()], ..ActionChange::default() };
    let entry = registry.update("guest", "x", dropped, false, 2).unwrap();
    assert_eq!((entry.stored.main.as_str(), &*entry.annotations), ("run", &[pair("b", 2.into())][..]));
    assert_eq!(registry.update("guest", "x", python(), false, 3).unwrap().stored.main, "");
}

#[test]
fn entries_of_peers_may_exceed_our_limits_but_not_our_bounds() {
    let registry = registry_of("n1");
    let mut entry = stored(&create(echo()).unwrap());
    entry.limits.memory = 4_096;
    assert_eq!(registry.merge(vec![entry.clone()]).newer.len(), 1);
    entry.name = "b".to_owned();
    entry.code_hash = Some("/etc/passwd".to_owned());
    assert_matches!(registry.merge(vec![entry]).refused.as_slice(), [RegistryError::BadCodeHash { .. }]);
}

#[test]
fn a_revision_beyond_all_numbers_is_an_error() {
    let registry = registry_of("n1");
    let mut entry = stored(&create(echo()).unwrap());
    entry.revision.counter = u64::MAX;
    registry.merge(vec![entry]);
    let error = registry.update("guest", "a", echo(), false, 2).unwrap_err();
    assert_matches!(error, RegistryError::RevisionsExhausted { .. }, "{error}");
}

#[test]
fn versions_rise_in_their_last_part() {
    let registry = registry_of("n1");
    let mut entry = stored(&create(echo()).unwrap());
    entry.version = "2.7.9".to_owned();
    registry.merge(vec![entry.clone()]);
    assert_eq!(registry.update("guest", "a", echo(), false, 2).unwrap().version, "2.7.10");
    (entry.name, entry.version) = ("b".to_owned(), "new".to_owned());
    registry.merge(vec![entry]);
    assert_eq!(registry.update("guest", "b", echo(), false, 2).unwrap().version, "0.0.1");
}

#[test]
fn concurrent_changes_of_one_action_all_count() {
    let registry = registry_of("n1");
    registry.create("guest", "a", echo(), 1).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..25 {
                    registry.update("guest", "a", echo(), false, 2).unwrap();
                }
            });
        }
    });
    let entry = registry.get("guest", "a").unwrap();
    assert_eq!((entry.revision.counter, entry.version.as_str()), (2_099, "0.0.101"));
}

#[test]
fn code_in_use_is_known() {
    let registry = registry_of("n1");
    let entry = registry.create("guest", "a", python(), 1).unwrap();
    assert_eq!(registry.code_in_use(), HashSet::from([entry.stored.code_hash.clone().unwrap()]));
    registry.delete(Collection::Actions, "guest", "a", 2).unwrap();
    assert_eq!(registry.code_in_use(), HashSet::new());
}

/// A store whose disk may be full.
#[derive(Debug)]
struct Refusing {
    inner: RedbStore,
    full: AtomicBool,
}

impl Store for Refusing {
    fn copies(&self) -> &dyn embermesh_store::CopyStore {
        &self.inner
    }

    fn load_actions(&self) -> Result<Vec<StoredEntry>, StoreError> {
        self.inner.load_actions()
    }
    fn put_actions(&self, entries: &[Arc<StoredEntry>]) -> Result<(), StoreError> {
        if self.full.load(Ordering::Relaxed) {
            return Err(StoreError::Failed { what: "write actions", reason: "no space left".to_owned() });
        }
        self.inner.put_actions(entries)
    }
    fn append_activations(&self, records: &[embermesh_store::EncodedRecord]) -> Result<(), StoreError> {
        self.inner.append_activations(records)
    }
    fn sync(&self) -> Result<(), StoreError> {
        self.inner.sync()
    }
    fn activation(&self, namespace: &str, id: &str) -> Result<Option<embermesh_store::ActivationRecord>, StoreError> {
        self.inner.activation(namespace, id)
    }
    fn list_summaries(
        &self,
        namespace: &str,
        filter: &embermesh_store::ActivationFilter,
    ) -> Result<Vec<embermesh_store::ActivationSummary>, StoreError> {
        self.inner.list_summaries(namespace, filter)
    }
    fn count_activations(
        &self,
        namespace: &str,
        filter: &embermesh_store::ActivationFilter,
    ) -> Result<u64, StoreError> {
        self.inner.count_activations(namespace, filter)
    }
    fn load_journal(&self) -> Result<Vec<Entry>, StoreError> {
        unreachable!()
    }
    fn commit_journal(&self, _: &[Step]) -> Result<(), StoreError> {
        unreachable!()
    }
    fn prune(
        &self,
        passed_ms: u64,
        retention: embermesh_store::Retention,
    ) -> Result<embermesh_store::Pruned, StoreError> {
        self.inner.prune(passed_ms, retention)
    }
}

fn code_number(number: u8) -> ActionChange {
    let code = CodeRef { hash: embermesh_store::code::hash(&[number]), bytes: 1, ..CodeRef::default() };
    ActionChange { code: Some(code), ..python() }
}

#[test]
fn ten_earlier_revisions_and_their_code_stay_until_the_action_is_deleted() {
    let registry = registry_of("n1");
    for number in 0..13 {
        registry.update("guest", "a", code_number(number), true, number.into()).unwrap();
    }
    assert!(
        as_action(&registry.get("guest", "a").unwrap()).revisions().map(|entry| entry.updated_ms).eq((2..13).rev())
    );
    assert_eq!([(); 2].map(|()| registry.take_unused_code().len()), [0, 2]);
    registry.delete(Collection::Actions, "guest", "a", 13).unwrap();
    assert_eq!([(); 2].map(|()| registry.take_unused_code().len()), [0, 11]);
    assert_eq!(as_action(&registry.create("guest", "a", echo(), 14).unwrap()).revisions().count(), 1);
}

#[test]
fn a_draft_keeps_its_code_while_it_lives_and_its_revision_for_good() {
    let registry = registry_of("n1");
    let draft = registry.draft("guest", "a", python().into(), 1).unwrap();
    registry.release_code(python().code.unwrap().hash);
    assert!(registry.create("guest", "a", echo(), 2).unwrap().revision > draft.entry.revision);
    assert_matches!(registry.publish(&draft, None, 3), Err(RegistryError::Overtaken { .. }));
    assert_eq!([(); 2].map(|()| registry.take_unused_code().len()), [0, 0]);
    drop(draft);
    assert_eq!(registry.take_unused_code().len(), 1);
}

#[test]
fn a_changed_secret_changes_the_label_by_which_containers_are_adopted() {
    let registry = registry_of("n1");
    let set = |value: &str| {
        registry
            .update("guest", &Secret::entry_name("db"), Change::Secret { value: value.to_owned(), key: None }, true, 1)
            .unwrap()
    };
    set("old");
    let metadata = Metadata::annotated(vec![pair("secret-env", json!({"A": "db"}))]);
    let action = as_action(&registry.create("guest", "a", ActionChange { metadata, ..echo() }, 1).unwrap());
    let label = registry.revision_label(&action);
    assert!(!String::from_utf8(wire::encode(&set("new"))).unwrap().contains("old"), "no earlier value is kept");
    assert_ne!(registry.revision_label(&action), label);
}

#[test]
fn a_packages_change_outdates_only_the_actions_that_inherit_a_changed_variable() {
    let registry = registry_of("n1");
    let variable = |value: &str| KeyValue { init: true, ..pair("PASSWORD", json!(value)) };
    let with = |parameters| Metadata { parameters: Some(parameters), ..Metadata::default() };
    let set = |parameters| {
        let change = Change::Package(PackageChange { metadata: with(parameters), ..PackageChange::default() });
        registry.update("guest", "p", change, true, 1).unwrap();
        Vec::from_iter(registry.take_outdated_actions("guest", "p").iter().map(|action| action.name.clone()))
    };
    set(vec![variable("old")]);
    let heir = as_action(&registry.create("guest", "p/heir", echo(), 1).unwrap());
    let own = ActionChange { metadata: with(vec![variable("own")]), ..echo() };
    let own = as_action(&registry.create("guest", "p/own", own, 1).unwrap());
    let label = registry.revision_label(&heir);
    let own_label = registry.revision_label(&own);
    assert!(registry.is_current(&heir, &heir.revision.to_string()), "a label without the hash outlasts the upgrade");

    assert_eq!(set(vec![variable("old"), pair("currency", json!("EUR"))]), [""; 0]);
    assert!(registry.is_current(&heir, &label));
    assert_eq!(set(vec![variable("new")]), ["p/heir"]);
    assert!(!registry.is_current(&heir, &label), "a restarted agent adopts no container with the old value");
    assert!(registry.is_current(&own, &own_label));
    assert_eq!(set(Vec::new()), ["p/heir"]);
}
