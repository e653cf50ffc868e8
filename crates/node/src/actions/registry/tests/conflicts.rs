//! Changes of one entity at nodes that don't see each other.

use super::*;

const CENTURY_MS: u64 = 3_155_760_000_000;

fn set(registry: &Registry, name: &str, now_ms: u64) -> Entity {
    registry.update("guest", name, echo(), true, now_ms).unwrap()
}

#[test]
fn the_later_change_wins_and_the_loser_is_reported_once_until_the_next_change_or_for_a_day() {
    let [a, b] = ["n1", "n2"].map(registry_of);
    take(&b, &set(&a, "x", 1_000));
    set(&b, "x", 2_000);
    let earlier = b.delete(Collection::Actions, "guest", "x", 3_000).unwrap().tombstones.remove(0);
    let later = set(&a, "x", 4_000);
    for registry in [&a, &b] {
        [&earlier, &later, &earlier].into_iter().for_each(|entry| drop(take(registry, entry)));
        assert_eq!(registry.get("guest", "x").as_ref(), Some(&later));
        let report = "action /guest/x: the deletion at n2 (1970-01-01T00:00:03Z) has lost to the change at n1 \
            (1970-01-01T00:00:04Z), which did not know of it";
        assert_eq!(registry.lost_changes(5_000), [report]);
    }
    set(&a, "x", 6_000);
    assert!(a.lost_changes(6_000).is_empty() && b.lost_changes(5_000 + 86_400_000).is_empty());
}

#[test]
fn a_node_that_has_only_missed_changes_reports_nothing_even_if_older_versions_made_some() {
    let [a, b] = ["n1", "n2"].map(registry_of);
    let mut line = vec![set(&a, "x", 1)];
    for old_node in ["old1", "old2"] {
        let before = line.last().unwrap();
        let revision = EntryRevision { counter: before.revision.counter + 1, node_id: old_node.to_owned() };
        line.push(StoredEntry { revision, ..stored(before) }.try_into().unwrap());
    }
    for (registry, now_ms) in [(&b, 2), (&a, 3), (&b, 4)] {
        take(registry, line.last().unwrap());
        line.push(set(registry, "x", now_ms));
    }
    for (one, other) in line.iter().flat_map(|one| line.iter().map(move |other| (one, other))) {
        let late = registry_of("n3");
        late.merge(vec![stored(one), stored(other)]);
        assert_eq!(late.lost_changes(5), [""; 0]);
    }
}

#[test]
fn a_clock_far_ahead_blocks_no_later_change_and_reaches_no_other_entity() {
    let [wrong, right] = ["n2", "n1"].map(registry_of);
    take(&right, &set(&wrong, "x", CENTURY_MS));
    let draft = right.draft("guest", "x", echo().into(), 1).unwrap();
    assert_eq!(take(&wrong, &right.publish(&draft, None, 2).unwrap()).len(), 1);
    assert_eq!([&wrong, &right].map(|registry| set(registry, "y", 3).revision.counter), [3_000; 2]);
}
