//! The times whose ticks have had their turn. One high-water mark would not do: a clock that was a year ahead for a
//! moment would silence a schedule for that year.

use crate::mutations::{Mutation, on};

const MOST_SPANS: usize = 8;

/// Sorted spans, each with its first and last time. Beyond the bound the two nearest merge, so no time is ever released.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(super) struct Spent(Vec<(u64, u64)>);

impl Spent {
    /// The end of the span that holds this time.
    pub(super) fn end_of(&self, ms: u64) -> Option<u64> {
        let span = self.0.iter().find(|(first, last)| (*first..=*last).contains(&ms));
        span.filter(|_| !on(Mutation::ClockRepeatsTicks)).map(|(_, last)| *last)
    }

    pub(super) fn add(&mut self, first: u64, last: u64) {
        let spans = &mut self.0;
        spans.insert(spans.partition_point(|span| span.0 < first), (first, last));
        while let Some((gap, at)) = (1..spans.len()).map(|at| (spans[at].0.saturating_sub(spans[at - 1].1), at)).min()
            && (gap <= 1 || spans.len() > MOST_SPANS)
        {
            spans[at - 1].1 = spans.remove(at).1.max(spans[at - 1].1);
        }
    }
}
