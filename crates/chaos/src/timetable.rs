//! Decides when a scenario's faults begin and end, on real agents and in the simulator.
//!
//! A fault lasts its full length, however late it began. One that has not struck by then gets overtime. The later
//! faults move back by as much, so that a node never gets two that exclude each other.

use std::time::Duration;

use crate::fault::{Fault, Kind};

/// How long after its end a fault still waits to strike.
pub const OVERTIME: Duration = Duration::from_secs(20);

/// What is due, with the fault's index in the scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    Begin(usize),
    End(usize),
}

/// All times count from the beginning of the calls.
#[derive(Debug)]
pub struct Timetable {
    faults: Vec<Fault>,
    /// The faults that have not begun, the earliest first.
    pending: Vec<usize>,
    active: Vec<Active>,
    delay: Duration,
}

#[derive(Debug)]
struct Active {
    n: usize,
    ends: Duration,
    in_overtime: bool,
}

impl Timetable {
    pub fn new(faults: Vec<Fault>) -> Self {
        let mut pending = Vec::from_iter(0..faults.len());
        pending.sort_by_key(|n| faults[*n].at);
        Self { faults, pending, active: Vec::new(), delay: Duration::ZERO }
    }

    pub fn is_over(&self) -> bool {
        self.pending.is_empty() && self.active.is_empty()
    }

    /// How far the run is behind its scenario.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// When the next turn is due, unless a fault strikes before.
    pub fn next_due(&self) -> Option<Duration> {
        let ends = self.active.iter().map(|active| active.ends);
        ends.chain(self.next_beginning().map(|(_, at)| at)).min()
    }

    /// Takes one turn that is due. `is_waiting` tells whether an active fault has yet to strike.
    pub fn take_turn(&mut self, now: Duration, is_waiting: impl Fn(usize) -> bool) -> Option<Turn> {
        for active in &mut self.active {
            if active.in_overtime && !is_waiting(active.n) {
                active.in_overtime = false;
                active.ends = now + self.faults[active.n].lasts.0;
            } else if !active.in_overtime && active.ends <= now && is_waiting(active.n) {
                active.in_overtime = true;
                active.ends = now + OVERTIME;
            }
        }
        if let Some(place) = self.active.iter().position(|active| active.ends <= now) {
            let n = self.active.remove(place).n;
            self.delay = self.delay.max(now.saturating_sub(self.faults[n].ends().0));
            return Some(Turn::End(n));
        }
        let (place, _) = self.next_beginning().filter(|(_, at)| *at <= now)?;
        let n = self.pending.remove(place);
        self.active.push(Active { n, ends: now + self.faults[n].lasts.0, in_overtime: false });
        Some(Turn::Begin(n))
    }

    /// Counts a fault's length from `now`, since its injection took until then.
    pub fn injected(&mut self, n: usize, now: Duration) {
        if let Some(active) = self.active.iter_mut().find(|active| active.n == n) {
            active.ends = now + self.faults[n].lasts.0;
        }
    }

    /// The place in `pending` of the fault that begins next, and its time.
    fn next_beginning(&self) -> Option<(usize, Duration)> {
        let beginnings = self.pending.iter().enumerate().filter_map(|(place, n)| {
            let fault = &self.faults[*n];
            // A `memory` fault is made of calls, which keep their times.
            if fault.kind == Kind::Memory {
                return Some((place, fault.at.0));
            }
            let is_blocked = self.active.iter().any(|active| self.faults[active.n].ends() <= fault.at);
            (!is_blocked).then_some((place, fault.at.0 + self.delay))
        });
        beginnings.min_by_key(|(_, at)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::Turn::{Begin, End};
    use super::*;
    use crate::scenario::Span;

    /// Each turn with its second. Fault 0 is planned from 1 s to 3 s, fault 1 overlaps it, and fault 2 follows it.
    fn turns_if_the_first_strikes_at(strikes_s: u64) -> Vec<(u64, Turn)> {
        let fault = |at_s: u64| Fault::new(Kind::Kill, Span::ms(at_s * 1000), Span::ms(2000), Vec::new());
        let mut timetable = Timetable::new([1, 2, 5].map(fault).into());
        let mut turns = Vec::new();
        for second in 0..60 {
            while let Some(turn) = timetable.take_turn(Duration::from_secs(second), |n| n == 0 && second < strikes_s) {
                turns.push((second, turn));
            }
        }
        assert!(timetable.is_over());
        turns
    }

    #[test]
    fn faults_that_strike_in_time_keep_their_times() {
        let expected = [(1, Begin(0)), (2, Begin(1)), (3, End(0)), (4, End(1)), (5, Begin(2)), (7, End(2))];
        assert_eq!(turns_if_the_first_strikes_at(2), expected);
    }

    #[test]
    fn a_fault_that_strikes_in_overtime_lasts_its_length_and_delays_only_those_after_it() {
        let expected = [(1, Begin(0)), (2, Begin(1)), (4, End(1)), (12, End(0)), (14, Begin(2)), (16, End(2))];
        assert_eq!(turns_if_the_first_strikes_at(10), expected);
    }

    #[test]
    fn a_fault_that_never_strikes_ends_with_its_overtime() {
        assert_eq!(turns_if_the_first_strikes_at(100)[3..], [(23, End(0)), (25, Begin(2)), (27, End(2))]);
    }
}
