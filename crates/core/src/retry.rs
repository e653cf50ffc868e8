//! What follows a failed run that nobody waits for.

pub const MOST_RETRIES: u32 = 10;
pub const LONGEST_BACKOFF_MS: u64 = 600_000;

/// An action's settings.
#[derive(Debug, Clone, Copy)]
pub struct Retries {
    pub most: u32,
    /// Before the first retry. It doubles for each further one.
    pub backoff_ms: u64,
    pub is_idempotent: bool,
}

impl Retries {
    /// The pause before the next retry, unless there is none. `draw` is any number: it adds up to a quarter, so that
    /// calls which failed together do not return together.
    pub fn pause_ms(self, retried: u32, is_indeterminate: bool, draw: u64) -> Option<u64> {
        (retried < self.most.min(MOST_RETRIES) && (self.is_idempotent || !is_indeterminate)).then(|| {
            let pause_ms = self.backoff_ms.min(LONGEST_BACKOFF_MS) << retried;
            (pause_ms + draw % (pause_ms / 4 + 1)).min(LONGEST_BACKOFF_MS)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THRICE: Retries = Retries { most: 3, backoff_ms: 200_000, is_idempotent: false };

    #[test]
    fn pauses_double_up_to_their_bound_and_retries_end() {
        assert_eq!(
            [0, 1, 2, 3].map(|retried| THRICE.pause_ms(retried, false, 0)),
            [Some(200_000), Some(400_000), Some(600_000), None]
        );
    }

    #[test]
    fn a_run_that_may_have_succeeded_is_repeated_only_if_its_action_allows() {
        assert_eq!(THRICE.pause_ms(0, true, 0), None);
        assert!(Retries { is_idempotent: true, ..THRICE }.pause_ms(0, true, 0).is_some());
    }
}
