//! Which backups of a folder are a mesh's own, and which of them it removes. No I/O.

use std::collections::BTreeSet;

/// The newest backups stay, and so does the last of each of the newest days that have one.
const NEWEST_KEPT: usize = 3;
const DAYS_KEPT: usize = 7;

/// Whose a backup is, as the mesh that writes to the folder sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Own,
    /// The mesh that this one was restored from.
    Predecessor,
    /// Another mesh with the same first CA, or an unnamed one that may be this one.
    Relative,
    /// The backup is too damaged to tell.
    Unknown,
    Other,
}

#[derive(Debug, Clone)]
pub(super) struct Listed {
    pub(super) name: String,
    pub(super) owner: Owner,
    pub(super) is_complete: bool,
}

/// A predecessor's backups go once the mesh's own fill all the days that are kept. Another mesh's never do.
pub(super) fn expired(oldest_first: &[Listed]) -> Vec<&Listed> {
    let own = own(oldest_first);
    let last_of_days = own.chunk_by(|a, b| day(a) == day(b)).rev().take(DAYS_KEPT).filter_map(<[_]>::last);
    let last_complete = own.iter().rfind(|backup| backup.is_complete);
    let kept = own.iter().rev().take(NEWEST_KEPT).chain(last_of_days).chain(last_complete);
    let kept = BTreeSet::from_iter(kept.map(|backup| &backup.name));
    let is_expired = |(index, backup): &(usize, &Listed)| match backup.owner {
        Owner::Own => !kept.contains(&backup.name),
        Owner::Predecessor | Owner::Unknown => {
            let later = oldest_first[*index..].iter().filter(|later| later.owner == Owner::Own);
            last_complete.is_some() && BTreeSet::from_iter(later.map(day)).len() >= DAYS_KEPT
        }
        Owner::Relative | Owner::Other => false,
    };
    oldest_first.iter().enumerate().filter(is_expired).map(|(_, backup)| backup).collect()
}

/// Those that may make room on a full disk, the oldest first: the mesh's own, but for its last and its last complete one.
pub(super) fn expendable(oldest_first: &[Listed]) -> Vec<&Listed> {
    let mut own = own(oldest_first);
    let last_complete = own.iter().rposition(|backup| backup.is_complete);
    own.pop();
    own.into_iter().enumerate().filter(|(index, _)| Some(*index) != last_complete).map(|(_, backup)| backup).collect()
}

fn own(all: &[Listed]) -> Vec<&Listed> {
    all.iter().filter(|backup| backup.owner == Owner::Own).collect()
}

fn day(backup: &Listed) -> Option<&str> {
    Some(backup.name.split_once('-')?.1.split_once('T')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Named by its hour.
    fn backup(hour: u64, owner: Owner, is_complete: bool) -> Listed {
        Listed { name: format!("{hour:06}-2027-01-{:02}T{:02}-00-00Z", 1 + hour / 24, hour % 24), owner, is_complete }
    }

    fn hours<'a>(backups: impl IntoIterator<Item = &'a Listed>) -> Vec<u64> {
        backups.into_iter().filter_map(|backup| backup.name[..6].parse().ok()).collect()
    }

    fn kept(all: &[Listed]) -> Vec<u64> {
        let expired = hours(expired(all));
        hours(all).into_iter().filter(|hour| !expired.contains(hour)).collect()
    }

    #[test]
    fn hourly_backups_leave_the_last_three_and_one_of_each_of_seven_days() {
        let all = Vec::from_iter((0..=220).map(|hour| backup(hour, Owner::Own, true)));
        assert_eq!(kept(&all), [95, 119, 143, 167, 191, 215, 218, 219, 220]);
    }

    #[test]
    fn incomplete_backups_never_push_out_the_last_complete_one() {
        let all = Vec::from_iter((0..=220).map(|hour| backup(hour, Owner::Own, hour <= 5)));
        assert_eq!(kept(&all)[..2], [5, 95]);
        assert_eq!(hours(expendable(&all[4..9])), [4, 6, 7]);
    }

    #[test]
    fn the_backups_of_a_predecessor_stay_for_seven_days_and_those_of_another_mesh_for_good() {
        let mut all = vec![backup(0, Owner::Other, true), backup(1, Owner::Predecessor, true)];
        all.extend((2..6 * 24).map(|hour| backup(hour, Owner::Own, true)));
        assert_eq!(kept(&all)[..3], [0, 1, 23]);
        assert_eq!(hours(expendable(&all))[0], 2);
        all.push(backup(6 * 24, Owner::Own, true));
        assert_eq!(kept(&all)[..2], [0, 23]);
    }
}
