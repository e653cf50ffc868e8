//! Which snapshots of a volume are kept, and when the changes of a deployment are undone. Decision 0041 gives the reasons.

use std::fmt;

const DAY_MS: u64 = 86_400_000;
const MOST_DAILY: usize = 7;
const MOST_FAILED_DEPLOYMENTS: usize = 2;
const MOST_UNDOS: usize = 10;
const MOST_COMMANDS: usize = 3;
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
    /// Has the files that an undo has replaced.
    Undo,
    /// `exec --fresh`.
    Command,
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
    /// Whether others may rely on what the revision writes from now on. The driver makes this durable before a program starts
    /// that fetches its own work, before one reaches another service, and before it tells anyone that the trial has passed.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub is_exposed: bool,
}

impl Undo {
    /// Whether the revision can't have been published. An earlier epoch may have heard of that, and not stored it.
    pub fn is_unpublished(&self, epoch: u64, published: Option<&str>) -> bool {
        !self.is_exposed || (self.epoch == epoch && self.published.as_deref() == published)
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
            Self::Undo => "undo",
            Self::Command => "command",
            Self::Daily => "daily",
        })
    }
}

/// The ids of those that go. Each kind is counted apart, so that many deployments in a row leave the others.
/// `away_ms` is the time since the volume has moved away.
pub fn expired(oldest_first: &[Taken], away_ms: u64) -> Vec<u64> {
    let [mut daily, mut failed, mut undos, mut commands, mut others] = [0; 5];
    let mut expired = Vec::new();
    for taken in oldest_first.iter().rev() {
        let (count, most) = match taken.cause {
            Cause::Daily => (&mut daily, MOST_DAILY),
            Cause::FailedDeployment => (&mut failed, MOST_FAILED_DEPLOYMENTS),
            Cause::Undo => (&mut undos, MOST_UNDOS),
            Cause::Command => (&mut commands, MOST_COMMANDS),
            Cause::Deployment | Cause::Fill | Cause::Recovery | Cause::Restore => (&mut others, MOST_OTHERS),
        };
        *count += 1;
        if *count > most || away_ms > LEFT_BEHIND_MS {
            expired.push(taken.at_ms);
        }
    }
    expired
}

/// The id of the one that goes for want of room. The tries to mend a bad version must not push out the snapshots from before it.
pub fn next_to_make_room(oldest_first: &[Taken]) -> Option<u64> {
    let of = |cause| oldest_first.iter().filter(move |taken| taken.cause == cause);
    let earlier_undo = of(Cause::Undo).rev().skip(1).last();
    of(Cause::FailedDeployment).next().or(earlier_undo).or(oldest_first.first()).map(|taken| taken.at_ms)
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

    fn undo(is_exposed: bool) -> Undo {
        Undo { snapshot: 1, tried: "2@n1".to_owned(), published: Some("1@n1".to_owned()), epoch: 7, is_exposed }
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
    fn what_an_undo_has_replaced_outlasts_later_deployments_and_commands() {
        let later =
            [taken(Cause::FailedDeployment, 2..=3), taken(Cause::Deployment, 4..=14), taken(Cause::Command, 15..=18)];
        assert_eq!(expired(&[taken(Cause::Undo, [1]), later.concat()].concat(), 0), [15, 4]);
    }

    #[test]
    fn the_files_of_the_last_undo_make_room_only_when_they_are_the_oldest() {
        let mut all =
            [taken(Cause::Daily, [1]), taken(Cause::Undo, 2..=4), taken(Cause::FailedDeployment, [5])].concat();
        for expected in [5, 2, 3, 1, 4] {
            assert_eq!(next_to_make_room(&all), Some(expected));
            all.retain(|taken| taken.at_ms != expected);
        }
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
    fn a_trial_that_is_not_exposed_is_undone_whatever_has_happened_since() {
        assert!(undo(false).is_unpublished(8, Some("3@n2")));
    }

    #[test]
    fn an_exposed_trial_counts_as_unpublished_only_if_this_epoch_has_seen_no_publication() {
        let seen = [(7, "1@n1"), (7, "2@n1"), (7, "3@n2"), (8, "1@n1")];
        assert_eq!(seen.map(|(epoch, it)| undo(true).is_unpublished(epoch, Some(it))), [true, false, false, false]);
    }
}
