//! Replicated entries and votes on disk. An entry is two rows under its pair, so that a change does not rewrite the
//! parameters. Primary and backup store an entry alike.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use embermesh_core::ActivationId;
use embermesh_core::replication::{PairId, Vote, Votes};
use embermesh_core::schedule::{Cursor, CursorId};
use embermesh_proto::v1;
use embermesh_store::StoreError;
use embermesh_store::journal::AcceptedCall;
use embermesh_store::replica_rows::{CopyStore, RowKey, Writes};
use prost::Message;

use super::{Pair, Progress, wire};

const CALL: u8 = 0;
const PROGRESS: u8 = 1;
const VOTE: u8 = 2;
const HORIZON: u8 = 3;
const CURSOR: u8 = 4;

#[derive(Debug)]
pub(crate) struct StoredCursor {
    pub(super) pair: Option<Pair>,
    pub(super) id: CursorId,
    pub(super) cursor: Cursor,
}

type Loaded = (Votes, Vec<Stored>, Vec<StoredCursor>);

/// The entries of one pair, as loaded at startup.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(super) pair: Pair,
    pub(super) entries: Vec<(Arc<AcceptedCall>, Progress)>,
}

/// Adds changes of a pair's rows to a transaction.
pub(super) trait WriteRows {
    fn put_call(&mut self, pair: &Pair, accepted: &AcceptedCall);
    fn put_progress(&mut self, pair: PairId, id: ActivationId, progress: &Progress);
    fn remove_entry(&mut self, pair: PairId, id: ActivationId);
    fn put_vote(&mut self, pair: PairId, vote: &Vote);
    fn forget_votes(&mut self, pairs: &[PairId]);
}

impl WriteRows for Writes {
    fn put_call(&mut self, pair: &Pair, accepted: &AcceptedCall) {
        let call = v1::JournalCall { pair: Some(wire::pair_message(pair)), ..wire::call_message(accepted) };
        put(self, (pair.id.0, accepted.id.0, CALL), &call);
    }

    fn put_progress(&mut self, pair: PairId, id: ActivationId, progress: &Progress) {
        put(self, (pair.0, id.0, PROGRESS), &wire::progress_message(progress, usize::MAX));
    }

    fn remove_entry(&mut self, pair: PairId, id: ActivationId) {
        self.rows.extend([CALL, PROGRESS].map(|kind| ((pair.0, id.0, kind), None)));
    }

    fn put_vote(&mut self, pair: PairId, vote: &Vote) {
        put(self, (pair.0, 0, VOTE), &wire::vote_message(vote));
    }

    fn forget_votes(&mut self, pairs: &[PairId]) {
        self.rows.extend(pairs.iter().map(|pair| ((pair.0, 0, VOTE), None)));
        if let Some(horizon) = pairs.last() {
            self.rows.push(((0, 0, HORIZON), Some(Bytes::copy_from_slice(&horizon.0.to_be_bytes()))));
        }
    }
}

pub(super) fn cursor_row(
    pair: PairId,
    members: Option<&Pair>,
    id: CursorId,
    cursor: Option<&Cursor>,
) -> (RowKey, Option<Bytes>) {
    let copy =
        cursor.map(|_| v1::CursorCopy { pair: members.map(wire::pair_message), ..wire::cursor_message(id, cursor) });
    ((pair.0, id.0, CURSOR), copy.map(|copy| copy.encode_to_vec().into()))
}

fn put(writes: &mut Writes, key: RowKey, value: &impl Message) {
    writes.rows.push((key, Some(value.encode_to_vec().into())));
}

pub(crate) fn load(store: &dyn CopyStore) -> Result<Loaded, StoreError> {
    decode(store.rows()?)
        .map_err(|error| StoreError::Entry { what: "the replicated journal".to_owned(), reason: error.to_string() })
}

fn decode(rows: Vec<(RowKey, Bytes)>) -> Result<Loaded, Box<dyn Error>> {
    let (mut votes, mut horizon, mut pairs) = (BTreeMap::new(), PairId::default(), BTreeMap::new());
    let (mut rows, mut cursors) = (rows.into_iter(), Vec::new());
    while let Some(((pair_id, id, kind), value)) = rows.next() {
        match kind {
            CALL => {
                let mut call = v1::JournalCall::decode(value)?;
                let pair = wire::pair(call.pair.take())?;
                let progress = rows.next().filter(|(key, _)| *key == (pair_id, id, PROGRESS));
                let progress = v1::JournalProgress::decode(progress.ok_or("an entry lacks its progress")?.1)?;
                let stored = pairs.entry(pair_id).or_insert(Stored { pair, entries: Vec::new() });
                stored.entries.push((wire::call(ActivationId(id), call), wire::progress(progress)?));
            }
            CURSOR => {
                let copy = v1::CursorCopy::decode(value)?;
                let (id, cursor) = wire::cursor(&copy)?;
                let pair = (pair_id != 0).then(|| wire::pair(copy.pair)).transpose()?;
                cursors.extend(cursor.map(|cursor| StoredCursor { pair, id, cursor }));
            }
            VOTE => drop(votes.insert(PairId(pair_id), wire::vote(&v1::Vote::decode(value)?)?)),
            HORIZON => horizon = PairId(u128::from_be_bytes(value[..].try_into()?)),
            _ => return Err(format!("a row of kind {kind} is unexpected").into()),
        }
    }
    Ok((Votes::restore(votes, horizon), pairs.into_values().collect(), cursors))
}
