//! Which snapshots of a volume are kept, and when the changes of a deployment are undone. Decision 0041 gives the reasons.

use std::fmt;

const DAY_MS: u64 = 86_400_000;
const MOST_DAILY: usize = 7;
const MOST_UNDONE: usize = 2;
const MOST_OTHERS: usize = 10;
/// How long a node keeps the snapshots of a volume that has moved away.
const LEFT_BEHIND_MS: u64 = 7 * DAY_MS;

#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "lowercase"))]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Deployment,
    /// A deployment that was undone.
    #[cfg_attr(feature = "serde", serde(rename = "failed deployment"))]
    FailedDeployment,
    Fill,
    Recovery,
    Restore,
    Daily,
}

#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Taken {
    /// Unix time. It rises with each snapshot of a folder, and so is its id.
    pub at_ms: u64,
    pub cause: Cause,
}

/// Stands on the disk from before a new revision gets the volume until its changes are kept or undone.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Undo {
    /// The snapshot to go back to.
    pub snapshot: u64,
    /// The revision on trial.
    pub tried: String,
    /// The revision that was published before, if any.
    pub published: Option<String>,
    pub epoch: u64,
    /// The driver makes this durable before it tells anyone that the trial has passed.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub has_passed: bool,
}

impl Undo {
    /// Whether the revision can't have served anyone. An earlier epoch may have heard of its publication, and not stored that.
    pub fn is_harmless(&self, epoch: u64, published: Option<&str>) -> bool {
        !self.has_passed || (self.epoch == epoch && self.published.as_deref() == published)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deployment => "deployment",
            Self::FailedDeployment => "failed deployment",
            Self::Fill => "fill",
            Self::Recovery => "recovery",
            Self::Restore => "restore",
            Self::Daily => "daily",
        })
    }
}

/// The ids of those that go. Each kind is counted apart, so that many deployments in a row leave the others.
/// `away_ms` is the time since the volume has moved away.
pub fn expired(oldest_first: &[Taken], away_ms: u64) -> Vec<u64> {
    let (mut daily, mut undone, mut others) = (0, 0, 0);
    let mut expired = Vec::new();
    for taken in oldest_first.iter().rev() {
        let (count, most) = match taken.cause {
            Cause::Daily => (&mut daily, MOST_DAILY),
            Cause::FailedDeployment => (&mut undone, MOST_UNDONE),
            _ => (&mut others, MOST_OTHERS),
        };
        *count += 1;
        if *count > most || away_ms > LEFT_BEHIND_MS {
            expired.push(taken.at_ms);
        }
    }
    expired
}

/// The first one is due a day after any other snapshot. A clock that was set back does not hold the next one up.
pub fn is_daily_due(oldest_first: &[Taken], now_ms: u64) -> bool {
    let last = oldest_first.iter().rfind(|taken| taken.cause == Cause::Daily).or(oldest_first.first());
    last.is_none_or(|last| now_ms.abs_diff(last.at_ms) >= DAY_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(cause: Cause, times: impl IntoIterator<Item = u64>) -> Vec<Taken> {
        times.into_iter().map(|at_ms| Taken { at_ms, cause }).collect()
    }

    fn undo(has_passed: bool) -> Undo {
        Undo { snapshot: 1, tried: "2@n1".to_owned(), published: Some("1@n1".to_owned()), epoch: 7, has_passed }
    }

    #[test]
    fn many_deployments_push_out_no_daily_snapshot() {
        let all = [taken(Cause::Daily, 1..=8), taken(Cause::Deployment, 11..=22)].concat();
        assert_eq!(expired(&all, 0), [12, 11, 1]);
    }

    #[test]
    fn failed_deployments_push_out_only_each_other() {
        let all = [taken(Cause::Deployment, 1..=10), taken(Cause::FailedDeployment, 11..=14)].concat();
        assert_eq!(expired(&all, 0), [12, 11]);
    }

    #[test]
    fn the_snapshots_that_a_move_has_left_behind_go_a_week_after_it() {
        assert_eq!([7, 8].map(|days| expired(&taken(Cause::Fill, [1, 2]), days * DAY_MS).len()), [0, 2]);
    }

    #[test]
    fn a_deployment_each_day_does_not_put_the_daily_snapshot_off() {
        let all = taken(Cause::Deployment, [0, DAY_MS - 1]);
        assert_eq!([DAY_MS - 1, DAY_MS].map(|now_ms| is_daily_due(&all, now_ms)), [false, true]);
    }

    #[test]
    fn a_trial_that_has_not_passed_is_undone_whatever_has_happened_since() {
        assert!(undo(false).is_harmless(8, Some("3@n2")));
    }

    #[test]
    fn a_trial_that_has_passed_is_undone_only_if_this_epoch_has_seen_no_publication() {
        let seen = [(7, "1@n1"), (7, "2@n1"), (7, "3@n2"), (8, "1@n1")];
        assert_eq!(seen.map(|(epoch, it)| undo(true).is_harmless(epoch, Some(it))), [true, false, false, false]);
    }
}
