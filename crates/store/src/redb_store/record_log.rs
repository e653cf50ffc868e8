//! Activation records as an append-only log. Records are numbered as they come, and those of one transaction are stored
//! together as a compressed block of JSON. The database's work is therefore per block, not per record.

pub(super) mod truncation;

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::ops::Range;

use embermesh_host::pace;
use foldhash::fast::FixedState;
use redb::{Error, ReadOnlyTable, ReadTransaction, ReadableTable, Table, TableDefinition, WriteTransaction};
use serde::de::DeserializeOwned;
use zstd::bulk::Compressor;

use super::record_index::{self, IndexWriter, Keys, Rows, id_key};
use super::{META, failed, figure};
use crate::{ActivationFilter, EncodedRecord, StoreError, decode};

/// Where each record ends, the block's [`Rows`], and the records in zstd.
type BlockRow = (Vec<u64>, Vec<u128>, Vec<u64>, &'static [u8]);
/// By the number of their first record.
const BLOCKS: TableDefinition<'_, u64, BlockRow> = TableDefinition::new("blocks");

/// Records with lower numbers count as removed, even while their block is there.
pub(super) const META_FIRST: &str = "first_record";
pub(super) const META_NEXT: &str = "next_record";
/// The size of all records as JSON.
pub(super) const META_BYTES: &str = "record_bytes";

/// Reading one record unpacks its whole block.
const BLOCK_BYTES: usize = 256 << 10;
const BLOCK_RECORDS: usize = 4096;
/// A block is compressed in frames of this size, between which the writer can pause.
const FRAME_BYTES: usize = 32 << 10;
const ZSTD_LEVEL: i32 = -1;

/// A block in memory. Only one that is being filled has its keys.
#[derive(Debug, Default)]
pub(super) struct Block {
    pub(super) first: u64,
    json: Vec<u8>,
    ends: Vec<u64>,
    keys: Vec<Keys>,
}

impl Block {
    /// Ends the record that was last written to `json`.
    fn end_record(&mut self, keys: Keys) {
        self.ends.push(self.json.len() as u64);
        self.keys.push(keys);
    }

    fn next_number(&self) -> u64 {
        self.first + self.keys.len() as u64
    }

    fn is_full(&self) -> bool {
        self.json.len() >= BLOCK_BYTES || self.keys.len() >= BLOCK_RECORDS
    }
}

pub(super) struct LogWriter<'t> {
    pub(super) meta: Table<'t, &'static str, u64>,
    blocks: Table<'t, u64, BlockRow>,
    index: IndexWriter<'t>,
}

impl<'t> LogWriter<'t> {
    pub(super) fn open(transaction: &'t WriteTransaction) -> Result<Self, Error> {
        let (meta, blocks) = (transaction.open_table(META)?, transaction.open_table(BLOCKS)?);
        Ok(Self { meta, blocks, index: IndexWriter::open(transaction)? })
    }

    /// Appends the records that the log does not have yet. Returns the numbers of all.
    pub(super) fn append(&mut self, records: &[EncodedRecord]) -> Result<Vec<u64>, Error> {
        let keys = keys_of(records);
        let stored = self.index.find(&keys, figure(&self.meta, META_FIRST)?)?;
        let mut block = Block { first: figure(&self.meta, META_NEXT)?, ..Block::default() };
        block.json.reserve(records.iter().map(EncodedRecord::size).sum::<usize>().min(2 * BLOCK_BYTES));
        let mut bytes = figure(&self.meta, META_BYTES)?;
        let mut numbers = Vec::with_capacity(keys.len());
        let mut appended = HashMap::with_capacity_and_hasher(keys.len(), FixedState::default());
        for ((record, keys), stored) in pace::each(records).zip(keys).zip(stored) {
            let next = block.next_number();
            let number = stored.unwrap_or_else(|| *appended.entry((keys.id, keys.namespace)).or_insert(next));
            numbers.push(number);
            if number == next {
                block.json.extend_from_slice(record.json());
                block.end_record(keys);
            }
            if block.is_full() {
                bytes += self.store(&mut block)?;
            }
        }
        bytes += self.store(&mut block)?;
        self.meta.insert(META_NEXT, block.first)?;
        self.meta.insert(META_BYTES, bytes)?;
        Ok(numbers)
    }

    /// Adds a record that has its number already. Returns the size of the block that this has stored, if any.
    pub(super) fn restore(&mut self, block: &mut Block, number: u64, keys: Keys, json: &[u8]) -> Result<u64, Error> {
        let mut bytes = 0;
        if block.is_full() || number != block.next_number() {
            bytes = self.store(block)?;
            block.first = number;
        }
        block.json.extend_from_slice(json);
        block.end_record(keys);
        Ok(bytes)
    }

    /// Stores the block and begins the next one in its place. Returns the size of its JSON.
    pub(super) fn store(&mut self, block: &mut Block) -> Result<u64, Error> {
        let Some(&bytes) = block.ends.last() else { return Ok(0) };
        let Rows { highest_ids, spans } = self.index.add(block.first, &block.keys)?;
        pace::give_way();
        self.blocks
            .insert(block.first, (std::mem::take(&mut block.ends), highest_ids, spans, &compress(&block.json)?[..]))?;
        block.first = block.next_number();
        block.json.clear();
        block.keys.clear();
        Ok(bytes)
    }

    pub(super) fn first_block(&self) -> Result<Option<u64>, Error> {
        Ok(self.blocks.first()?.map(|(first, _)| first.value()))
    }
}

pub(super) struct LogReader<'t> {
    transaction: &'t ReadTransaction,
    blocks: ReadOnlyTable<u64, BlockRow>,
    pub(super) numbers: Range<u64>,
    pub(super) bytes: u64,
    /// The block that was read last.
    unpacked: RefCell<Block>,
}

impl<'t> LogReader<'t> {
    pub(super) fn open(transaction: &'t ReadTransaction) -> Result<Self, Error> {
        let meta = transaction.open_table(META)?;
        Ok(Self {
            transaction,
            blocks: transaction.open_table(BLOCKS)?,
            numbers: Self::numbers(&meta)?,
            bytes: figure(&meta, META_BYTES)?,
            unpacked: RefCell::default(),
        })
    }

    pub(super) fn numbers(meta: &ReadOnlyTable<&'static str, u64>) -> Result<Range<u64>, Error> {
        Ok(figure(meta, META_FIRST)?..figure(meta, META_NEXT)?)
    }

    pub(super) fn find(&self, namespace: &str, id: &str) -> Result<Option<u64>, Error> {
        record_index::find(self.transaction, namespace, id, self.numbers.start)
    }

    /// See [`record_index::for_each_match`].
    pub(super) fn for_each_match(
        &self,
        namespace: &str,
        filter: &ActivationFilter,
        mut each: impl FnMut(u64) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        record_index::for_each_match(self.transaction, (namespace, filter), self.numbers.start, &mut each)
    }

    /// A record that an index has named.
    pub(super) fn record<T: DeserializeOwned>(&self, number: u64) -> Result<T, StoreError> {
        decode_record(number, &self.json(number).map_err(failed("read an activation record"))?.unwrap_or_default())
    }

    /// The JSON of the record with that number. `None` if a rebuild has left it out.
    pub(super) fn json(&self, number: u64) -> Result<Option<Vec<u8>>, Error> {
        let block = &mut *self.unpacked.borrow_mut();
        let range_in = |block: &Block| place(&block.ends, number.checked_sub(block.first)?);
        if range_in(block).is_none() {
            // A look-up of a block's first record touches no neighbouring page, which may be damaged.
            let found = match self.blocks.get(number)? {
                Some(row) => Some((number, row)),
                None => self.blocks.range(..number)?.next_back().transpose()?.map(|(first, row)| (first.value(), row)),
            };
            let Some((first, row)) = found else { return Ok(None) };
            let (ends, _, _, packed) = row.value();
            if place(&ends, number - first).is_none() {
                return Ok(None);
            }
            let json = unpack(first, packed)?;
            *block = Block { first, json, ends, keys: Vec::new() };
        }
        Ok(range_in(block).and_then(|range| block.json.get(range)).map(<[u8]>::to_vec))
    }
}

/// Tells a damaged record, which a rebuild leaves out, from one that only this version can't read.
pub(super) fn decode_record<T: DeserializeOwned>(number: u64, json: &[u8]) -> Result<T, StoreError> {
    decode(json, || format!("activation record {number}")).map_err(|error| match Keys::of_json(json) {
        Some(_) => error,
        None => StoreError::Damaged { reason: format!("activation record {number} can't be read") },
    })
}

/// Where the record with that index lies in its block's JSON.
fn place(ends: &[u64], index: u64) -> Option<Range<usize>> {
    let (end, before) = ends.get(..=usize::try_from(index).ok()?)?.split_last()?;
    Some(before.last().map_or(0, |start| *start as usize)..*end as usize)
}

fn keys_of(records: &[EncodedRecord]) -> Vec<Keys> {
    let mut all = Vec::with_capacity(records.len());
    let mut last: Option<(&EncodedRecord, Keys)> = None;
    for record in pace::each(records) {
        // Neighbours are often of one action, whose names need not be hashed again.
        let keys = match last.filter(|(last, _)| (last.name(), last.namespace()) == (record.name(), record.namespace()))
        {
            Some((_, keys)) => Keys { id: id_key(record.id()), start_ms: record.start_ms, ..keys },
            None => Keys::new(record.id(), record.namespace(), record.name(), record.start_ms),
        };
        last = Some((record, keys));
        all.push(Keys { failed: record.failed, ..keys });
    }
    all
}

fn unpack(block: u64, packed: &[u8]) -> Result<Vec<u8>, Error> {
    zstd::decode_all(packed).map_err(|error| Error::Corrupted(format!("block {block}: {error}")))
}

fn compress(json: &[u8]) -> io::Result<Vec<u8>> {
    thread_local! {
        static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    }
    COMPRESSOR.with_borrow_mut(|compressor| {
        compressor.set_compression_level(ZSTD_LEVEL)?;
        compressor.include_checksum(true)?;
        let mut packed = Vec::with_capacity(json.len() / 8);
        for frame in json.chunks(FRAME_BYTES) {
            packed.extend(compressor.compress(frame)?);
            pace::give_way();
        }
        Ok(packed)
    })
}
