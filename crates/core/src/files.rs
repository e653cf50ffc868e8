//! Which containers have to end for the files that they have written to a disk that all share.

use std::collections::BTreeMap;

/// Leaves a fast disk about a second between two measurements.
const MOST_RESERVE_BYTES: u64 = 2 << 30;

/// The file system that takes the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Its size.
    pub total_bytes: u64,
    /// What an ordinary user may still write.
    pub free_bytes: u64,
}

/// What earlier readings of one disk have shown.
#[derive(Debug, Default)]
pub struct DiskHistory {
    /// Since the disk last caused measurements.
    most_free_bytes: u64,
    /// The least that its containers have had since it last had room.
    written_bytes: Option<u64>,
}

/// What one container has written.
#[derive(Debug, Clone, Copy)]
pub struct Written<'a> {
    /// Its number.
    pub container: u64,
    /// That of its action.
    pub namespace: &'a str,
    /// Without its volume and its shared code.
    pub bytes: u64,
}

/// Why a container has to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excess {
    /// It has more than one container may have.
    OverBound,
    /// The disk is nearly full, and this is the largest container of the namespace that has most.
    FillsDisk,
}

impl DiskHistory {
    /// Whether so much was written to the disk that its containers have to be measured now.
    pub fn has_filled(&mut self, disk: Disk, bound_bytes: u64) -> bool {
        let fall = self.most_free_bytes.saturating_sub(disk.free_bytes);
        let has_filled = fall > bound_bytes.min(disk.reserve_bytes()).min(disk.free_bytes) / 4;
        if has_filled || fall == 0 {
            self.most_free_bytes = disk.free_bytes;
        }
        has_filled
    }

    /// Those of the disk's containers that have to end.
    pub fn excesses<'a>(
        &mut self,
        mut disk: Disk,
        bound_bytes: u64,
        mut all: Vec<Written<'a>>,
    ) -> Vec<(Written<'a>, Excess)> {
        let total = all.iter().map(|it| it.bytes).sum();
        let before = self.written_bytes.filter(|_| disk.is_nearly_full()).unwrap_or(total).min(total);
        self.written_bytes = Some(before);
        let mut excesses = Vec::new();
        while let Some((written, excess)) = disk.excess(bound_bytes, before, &all) {
            all.retain(|other| other.container != written.container);
            disk.free_bytes += written.bytes;
            excesses.push((written, excess));
        }
        excesses
    }
}

impl Disk {
    /// What one container may write, unless the operator has set that.
    pub fn usual_bound_bytes(self) -> u64 {
        self.total_bytes / 4
    }

    /// Whether too little is free for the store and the neighbours.
    fn is_nearly_full(self) -> bool {
        self.free_bytes < self.reserve_bytes()
    }

    /// The next container that has to end. All containers together had `bytes_before` when the disk last had room.
    fn excess<'a>(self, bound_bytes: u64, bytes_before: u64, all: &[Written<'a>]) -> Option<(Written<'a>, Excess)> {
        let largest = *all.iter().max_by_key(|it| it.bytes)?;
        if largest.bytes > bound_bytes {
            return Some((largest, Excess::OverBound));
        }
        let mut by_namespace = BTreeMap::<&str, u64>::new();
        for written in all {
            *by_namespace.entry(written.namespace).or_default() += written.bytes;
        }
        // Containers are not to blame for a disk that something else fills.
        let growth = by_namespace.values().sum::<u64>().saturating_sub(bytes_before);
        if !self.is_nearly_full() || growth < self.reserve_bytes() / 4 {
            return None;
        }
        let (namespace, _) = by_namespace.into_iter().max_by_key(|(_, bytes)| *bytes)?;
        Some((*all.iter().filter(|it| it.namespace == namespace).max_by_key(|it| it.bytes)?, Excess::FillsDisk))
    }

    fn reserve_bytes(self) -> u64 {
        MOST_RESERVE_BYTES.min(self.total_bytes / 10)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The containers had 200 bytes when the disk last had room.
    fn excess(free_bytes: u64, all: &[(&str, u64)]) -> Option<(u64, Excess)> {
        let disk = Disk { total_bytes: 1000, free_bytes };
        let all = all.iter().zip(0..).map(|(&(namespace, bytes), container)| Written { container, namespace, bytes });
        disk.excess(disk.usual_bound_bytes(), 200, &Vec::from_iter(all)).map(|(written, why)| (written.container, why))
    }

    #[test]
    fn a_container_may_fill_a_quarter_of_the_disk() {
        assert_eq!(excess(500, &[("shop", 5), ("lab", 250)]), None);
        assert_eq!(excess(500, &[("shop", 5), ("lab", 251)]), Some((1, Excess::OverBound)));
    }

    #[test]
    fn on_a_nearly_full_disk_the_namespace_with_most_loses_its_largest_container() {
        let all = [("shop", 240), ("lab", 150), ("lab", 200)];
        assert_eq!([100, 99].map(|free| excess(free, &all)), [None, Some((2, Excess::FillsDisk))]);
    }

    #[test]
    fn only_as_many_containers_end_as_make_room() {
        let mut history = DiskHistory::default();
        let mut ending = |free_bytes, bytes| {
            let all = [1, 2].map(|container| Written { container, namespace: "lab", bytes });
            history.excesses(Disk { total_bytes: 1000, free_bytes }, 250, all.into()).len()
        };
        assert_eq!([ending(400, 10), ending(20, 200)], [0, 1]);
    }

    #[test]
    fn no_container_ends_for_a_disk_that_something_else_has_filled() {
        assert_eq!(excess(0, &[("shop", 224)]), None);
    }
}
