use super::*;

#[derive(Default)]
struct Rig {
    capacity: Capacity,
    now: Time,
    others: u64,
}

impl Rig {
    /// Each run is a crowd and milliseconds. They end in order, 200 ms apart.
    fn end(&mut self, runs: impl IntoIterator<Item = (u32, u64)>) -> Option<u32> {
        for (crowd, ms) in runs {
            self.now = self.now + 200 * MS;
            self.capacity.add(Sample { crowd, took_us: ms * MS, overtook: 0, others: self.others }, self.now);
        }
        self.capacity.slots()
    }

    fn with_one_worker() -> Self {
        let mut rig = Self::default();
        assert_eq!(rig.end((1..=6).map(|crowd| (crowd, 200 * u64::from(crowd)))), Some(1));
        rig
    }
}

#[test]
fn a_server_that_has_become_slower_for_all_keeps_its_slots() {
    let mut rig = Rig::default();
    rig.end([(1, 50), (2, 50)].repeat(10));
    assert_eq!(rig.end((1..=8).map(|crowd| (crowd, 1_000))), None);
    assert_eq!(rig.end([(8, 1_000); 100]), None);
}

#[test]
fn long_polls_that_one_event_answers_are_no_queue() {
    let mut rig = Rig::default();
    rig.end([(1, 5); 5]);
    assert_eq!(rig.end((1..=10).map(|crowd| (crowd, 22_000 - 2_000 * u64::from(crowd)))), None);
}

#[test]
fn a_queue_of_a_few_milliseconds_stays_in_its_container() {
    let mut rig = Rig::default();
    rig.capacity.bound_to_cores = Some(1);
    assert_eq!(rig.end((1..=64).map(|crowd| (crowd, u64::from(crowd) / 8))), None);
}

#[test]
fn only_a_queue_that_is_longer_than_that_of_a_busy_node_counts() {
    for (others, work_ms, expected) in [(5, 20, Some(1)), (500, 20, None), (5_000, 200, Some(1))] {
        let mut rig = Rig { others, ..Rig::default() };
        assert_eq!(rig.end((1..=6).map(|crowd| (crowd, work_ms * u64::from(crowd)))), expected);
    }
}

#[test]
fn a_steady_crowd_is_thinned_to_see_whether_it_queues() {
    for (thinned_ms, expected) in [(400, Some(1)), (600, None)] {
        let mut rig = Rig::default();
        rig.end([(1, 200)]);
        rig.end([(3, 600); 13]);
        assert_eq!(rig.capacity.thinned_to(rig.now), Some(2));
        assert_eq!(rig.end([(2, thinned_ms); 8]), expected);
        assert_eq!(rig.capacity.thinned_to(rig.now), None);
    }
}

#[test]
fn a_container_without_spare_processors_loses_at_most_three_quarters_for_each_measurement() {
    let mut rig = Rig::default();
    rig.capacity.bound_to_cores = Some(1);
    assert_eq!(rig.end([(60, 100); 5]), Some(15));
    assert_eq!(rig.end([(15, 100); 50]), Some(15));
}

#[test]
fn runs_that_queue_beyond_the_capacity_do_not_raise_it() {
    assert_eq!(Rig::with_one_worker().end([(1, 200), (2, 210), (2, 400)].repeat(20)), Some(1));
}

#[test]
fn runs_that_end_together_raise_the_capacity() {
    let mut rig = Rig::with_one_worker();
    rig.end([(1, 1_000); 4]);
    assert_eq!(rig.end([(5, 1_000); 3]), Some(4));
}

#[test]
fn runs_that_overtake_others_raise_the_capacity() {
    let Rig { mut capacity, now, .. } = Rig::with_one_worker();
    let changes = [(); 3].map(|()| capacity.add(Sample { crowd: 9, took_us: MS, overtook: 8, others: 0 }, now));
    assert_eq!((changes, capacity.slots()), ([false, false, true], Some(9)));
}
