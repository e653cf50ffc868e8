//! How much of the record log each namespace has. It is counted from the indexes, and only once the log is full.

use std::ops::Range;

use embermesh_core::share::Holdings;

#[derive(Debug, Default)]
pub(super) struct Shares {
    /// The numbers of the records that are counted.
    pub(super) counted: Range<u64>,
    /// By the namespace's key.
    bytes: Holdings,
}

impl Shares {
    /// Begins anew unless the count fits a log of these records. A failed disk may have undone transactions.
    pub(super) fn of_log(self, numbers: Range<u64>) -> Self {
        if self.counted.start == numbers.start && self.counted.end <= numbers.end {
            return self;
        }
        Self { counted: numbers.start..numbers.start, bytes: Holdings::default() }
    }

    pub(super) fn add(&mut self, namespace: u64, bytes: u64) {
        self.bytes.add(namespace.to_be_bytes(), bytes);
    }

    pub(super) fn remove(&mut self, namespace: u64, bytes: u64) {
        self.bytes.remove(namespace.to_be_bytes(), bytes);
    }

    pub(super) fn of(&self, namespace: u64) -> u64 {
        self.bytes.of(namespace.to_be_bytes())
    }

    /// Up to how much a namespace loses nothing. With the margin, namespaces of about the same size all lose their oldest
    /// records, instead of having them carried in turns.
    pub(super) fn safe_bytes(&self, room_bytes: u64) -> u64 {
        match self.bytes.fair_part(room_bytes - room_bytes / 8) {
            // The count disagrees with a log that is full.
            u64::MAX => 0,
            part => part,
        }
    }
}
