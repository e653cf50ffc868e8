//! A sum over the last minute.

use std::collections::VecDeque;

use crate::time::{Micros, SECOND, Time};

const MINUTE: Micros = 60 * SECOND;
/// Neighbouring amounts share an entry up to this part of the sum, and leave the minute with the first of them.
const PARTS: u64 = 128;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Minute {
    entries: VecDeque<(Time, u64)>,
    sum: u64,
}

impl Minute {
    pub(super) fn sum(&self) -> u64 {
        self.sum
    }

    pub(super) fn add(&mut self, now: Time, amount: u64) {
        match self.entries.back_mut() {
            Some((first, part)) if *part <= self.sum / PARTS && now.since(*first) < SECOND => *part += amount,
            _ => self.entries.push_back((now, amount)),
        }
        self.sum += amount;
    }

    pub(super) fn advance(&mut self, now: Time) {
        while self.frees_in_us(now) == Some(0)
            && let Some((_, part)) = self.entries.pop_front()
        {
            self.sum -= part;
        }
    }

    pub(super) fn frees_in_us(&self, now: Time) -> Option<Micros> {
        self.entries.front().map(|(first, _)| (*first + MINUTE).since(now))
    }
}
