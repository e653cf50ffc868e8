//! The transaction id of a follow-up says what it follows: `FIRST[/lost][/on-failure][/retry-N]`.
//!
//! A caller's own transaction id has no slash. That of a tick is the tick's activation id.

use embermesh_core::ActivationId;

pub(crate) const RETRY: &str = "/retry-";
pub(crate) const HANDLER: &str = "/on-failure";
/// Marks what a schedule's node has begun for a tick that it has given up.
pub(crate) const LOST: &str = "/lost";

/// The hex digits of an activation id.
pub(crate) type Digits = [u8; 32];

/// The transaction id of the first attempt, and the number of retries so far.
pub(crate) fn retried(transaction: &str) -> (&str, u32) {
    transaction
        .rsplit_once(RETRY)
        .and_then(|(first, retried)| Some((first, retried.parse().ok()?)))
        .unwrap_or((transaction, 0))
}

/// The tick that a run would hold up, if it is one's attempt or a step of that.
pub(crate) fn holds_up(transaction: &str) -> Option<Digits> {
    let (first, rest) = transaction.as_bytes().split_first_chunk()?;
    (rest.is_empty() || !transaction.contains(HANDLER)).then_some(*first)
}

/// The tick that the activation is, or follows.
pub(crate) fn tick_of(id: ActivationId, transaction: &str) -> Option<ActivationId> {
    let tick = ActivationId(u128::from_str_radix(transaction.split('/').next()?, 16).ok()?);
    super::activation_id::may_follow(id, tick).then_some(tick)
}
