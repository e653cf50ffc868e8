//! Removes records from the beginning of the log.
//!
//! In a full log, only the namespaces that have more than their fair part lose records. The others' records are *carried*
//! from its beginning to its end, where they get new numbers.

use std::cell::OnceCell;
use std::ops::RangeInclusive;

use redb::{Error, ReadableTable};

use super::{Block, LogWriter, META_BYTES, META_FIRST, META_NEXT, place, unpack};
use crate::Pruned;
use crate::redb_store::figure;
use crate::redb_store::record_index::{Keys, Rows};
use crate::redb_store::shares::Shares;

/// Blocks that one transaction removes, and that it counts.
const MOST_REMOVED: usize = 64;
const MOST_COUNTED: usize = 1024;

pub(in crate::redb_store) struct Bounds {
    /// Records with lower numbers have expired.
    pub(in crate::redb_store) first_kept: u64,
    pub(in crate::redb_store) max_bytes: u64,
    /// A new number makes a record young again, so only those with these dates are carried.
    pub(in crate::redb_store) recent_ms: RangeInclusive<u64>,
}

/// The old and the new number of each record that was carried.
type Carried = Vec<(u64, u64)>;

impl LogWriter<'_> {
    pub(in crate::redb_store) fn truncate(
        &mut self,
        bounds: &Bounds,
        shares: &mut Shares,
    ) -> Result<(Pruned, Carried), Error> {
        let mut first = figure(&self.meta, META_FIRST)?;
        let next = figure(&self.meta, META_NEXT)?;
        let bytes = figure(&self.meta, META_BYTES)?;
        *shares = std::mem::take(shares).of_log(first..next);
        if bytes > bounds.max_bytes && !self.count(shares, next)? {
            return Ok((Pruned { goes_on: true, ..Pruned::default() }, Carried::new()));
        }
        let (mut removed, mut carried) = (Pruned::default(), Carried::new());
        let safe_bytes = shares.safe_bytes(bounds.max_bytes);
        let mut tail = Block { first: next, ..Block::default() };
        'blocks: for done in 1..=MOST_REMOVED {
            let Some(block) = self.first_block()?.filter(|block| *block < next) else { break };
            let Some((ends, rows)) = self.blocks.get(block)?.map(|row| {
                let (ends, highest_ids, spans, _) = row.value();
                (ends, Rows { highest_ids, spans })
            }) else {
                break;
            };
            let namespaces = self.index.namespaces(block, &rows.highest_ids, ends.len())?;
            let json = OnceCell::new();
            first = first.max(block);
            while let Some(record) = place(&ends, first - block) {
                let has_expired = first < bounds.first_kept;
                if !has_expired && bytes.saturating_sub(removed.bytes) <= bounds.max_bytes {
                    break 'blocks;
                }
                let namespace = namespaces[(first - block) as usize];
                if !has_expired
                    && (1..=safe_bytes).contains(&shares.of(namespace))
                    && let Some(json) = json.get_or_init(|| self.json_of(block).unwrap_or_default()).get(record.clone())
                    && let Some(keys) = Keys::of_json(json).filter(|keys| bounds.recent_ms.contains(&keys.start_ms))
                {
                    let number = tail.next_number();
                    self.restore(&mut tail, number, keys, json)?;
                    carried.push((first, number));
                } else {
                    if shares.counted.contains(&first) {
                        shares.remove(namespace, record.len() as u64);
                    }
                    removed.records += 1;
                    removed.bytes += record.len() as u64;
                }
                first += 1;
            }
            self.blocks.remove(block)?;
            self.index.remove(block, rows)?;
            removed.goes_on = done == MOST_REMOVED;
        }
        self.store(&mut tail)?;
        shares.counted = first..first.max(shares.counted.end + carried.len() as u64);
        self.meta.insert(META_FIRST, first)?;
        self.meta.insert(META_NEXT, tail.first)?;
        self.meta.insert(META_BYTES, bytes.saturating_sub(removed.bytes))?;
        Ok((removed, carried))
    }

    /// Counts further records, and returns whether that were all before `next`.
    fn count(&self, shares: &mut Shares, next: u64) -> Result<bool, Error> {
        let from = shares.counted.end;
        // Only the log's first block may begin before that record.
        let first_block = if shares.counted.is_empty() { 0 } else { from };
        let mut blocks = self.blocks.range(first_block..)?;
        for row in blocks.by_ref().take(MOST_COUNTED) {
            let (block, row) = row?;
            let (block, (ends, highest_ids, ..)) = (block.value(), row.value());
            for (index, namespace) in (0..).zip(self.index.namespaces(block, &highest_ids, ends.len())?) {
                if let Some(record) = place(&ends, index).filter(|_| block + index >= from) {
                    shares.add(namespace, record.len() as u64);
                }
            }
            shares.counted.end = block + ends.len() as u64;
        }
        let is_complete = blocks.next().is_none();
        if is_complete {
            shares.counted.end = next;
        }
        Ok(is_complete)
    }

    /// `None` for a damaged block, whose records are then removed like others.
    fn json_of(&self, block: u64) -> Option<Vec<u8>> {
        unpack(block, self.blocks.get(block).ok()??.value().3).ok()
    }
}
