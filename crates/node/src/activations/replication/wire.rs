//! Pairs, entries and votes as messages of proto/embermesh/v1/replication.proto.

use std::sync::Arc;

use bytes::Bytes;
use embermesh_core::ActivationId;
use embermesh_core::copies::FolderId;
use embermesh_core::replication::{PairId, Vote};
use embermesh_core::schedule::{Cursor, CursorId};
use embermesh_host::blocking::aside_if_large;
use embermesh_host::clock::{log_stamp, wall_ms};
use embermesh_proto::v1;
use embermesh_proto::v1::journal_dispatch::Request as RequestMessage;
use embermesh_proto::v1::journal_progress::State;
use embermesh_proto::v1::vote::Winner;
use embermesh_store::ActivationRecord;
use embermesh_store::journal::{AcceptedCall, Request, Started};
use prost::Message as _;
use tonic::Status;
use uuid::Uuid;

use super::{Member, Pair, Progress};
use crate::peers::MAX_LARGE_MESSAGE_BYTES;
use crate::peers::convert::{activation_id, bad, missing, node_id};

/// The largest record in a message, which keeps room for the rest of a batch.
pub(crate) const MOST_RECORD_BYTES: usize = MAX_LARGE_MESSAGE_BYTES - (4 << 20);

/// A UUID of version 8: the time, random bits, and a hash of both and of the pair's members.
pub(super) fn new_id(pair: &Pair) -> PairId {
    let mut id = uuid::Builder::from_custom_bytes(Uuid::new_v4().into_bytes()).into_uuid().into_bytes();
    id[..6].copy_from_slice(&wall_ms().to_be_bytes()[2..]);
    PairId(u128::from_be_bytes(with_members_hash(id, &pair_message(pair))))
}

/// Whether the pair's id was made for these members. An id of another UUID version is not checked: it can't be that of another pair.
pub(crate) fn is_id_of_members(pair: &v1::Pair) -> bool {
    let fits = |id: Uuid| id.get_version_num() != 8 || with_members_hash(id.into_bytes(), pair) == id.into_bytes();
    Uuid::from_slice(&pair.id).is_ok_and(fits)
}

fn with_members_hash(mut id: [u8; 16], pair: &v1::Pair) -> [u8; 16] {
    let (head, hash) = id.split_at_mut(9);
    let members = v1::Pair { id: head.to_vec(), ..pair.clone() }.encode_to_vec();
    hash.copy_from_slice(&blake3::hash(&members).as_bytes()[..hash.len()]);
    id
}

pub(super) fn pair_message(pair: &Pair) -> v1::Pair {
    let member = |member: &Member| v1::PairMember { node: member.node.to_string(), folder: member.folder.0 };
    v1::Pair {
        id: pair.id.0.to_be_bytes().to_vec(),
        primary: Some(member(&pair.primary)),
        backup: Some(member(&pair.backup)),
        witness: pair.witness.as_ref().map(member),
    }
}

pub(super) fn pair(message: Option<v1::Pair>) -> Result<Pair, Status> {
    let member = |member: v1::PairMember| {
        node_id(&member.node, "pair member").map(|node| Member { node, folder: FolderId(member.folder) })
    };
    let message = message.ok_or_else(|| missing("pair"))?;
    Ok(Pair {
        id: PairId(u128::from_be_bytes(message.id.try_into().map_err(|_| bad("pair.id", "16 bytes"))?)),
        primary: member(message.primary.ok_or_else(|| missing("pair.primary"))?)?,
        backup: member(message.backup.ok_or_else(|| missing("pair.backup"))?)?,
        witness: message.witness.map(member).transpose()?,
    })
}

pub(super) fn call_message(accepted: &AcceptedCall) -> v1::JournalCall {
    let AcceptedCall { id: _, namespace, name, version, subject, transaction_id, accepted_ms, params } =
        accepted.clone();
    v1::JournalCall { namespace, name, version, subject, transaction_id, accepted_ms, params, pair: None }
}

pub(super) fn call(id: ActivationId, message: v1::JournalCall) -> Arc<AcceptedCall> {
    let v1::JournalCall { namespace, name, version, subject, transaction_id, accepted_ms, params, pair: _ } = message;
    // A slice would keep its whole batch in memory.
    let params = Bytes::copy_from_slice(&params);
    Arc::new(AcceptedCall { id, namespace, name, version, subject, transaction_id, accepted_ms, params })
}

pub(super) fn progress_message(progress: &Progress, most_record_bytes: usize) -> v1::JournalProgress {
    let state = match progress {
        Progress::Pending(None) => State::Waiting(true),
        Progress::Pending(Some(started)) => State::Dispatched(v1::JournalDispatch {
            owner: started.owner.clone(),
            owner_epoch: started.epoch,
            attempt: started.attempt,
            request: started.request.as_ref().map(|request| match request {
                Request::Run(message) => RequestMessage::Run(message.to_vec()),
                Request::Reserve(message) => RequestMessage::Reserve(message.to_vec()),
            }),
        }),
        Progress::Ended(record) => State::Ended(record_json(record, most_record_bytes)),
        Progress::Withdrawn => State::Withdrawn(true),
    };
    v1::JournalProgress { state: Some(state) }
}

pub(super) fn progress(message: v1::JournalProgress) -> Result<Progress, Status> {
    Ok(match message.state.ok_or_else(|| missing("progress.state"))? {
        State::Waiting(_) => Progress::Pending(None),
        State::Dispatched(dispatch) => Progress::Pending(Some(Started {
            owner: dispatch.owner,
            epoch: dispatch.owner_epoch,
            attempt: dispatch.attempt,
            request: dispatch.request.map(|request| match request {
                RequestMessage::Run(message) => Request::Run(message.into()),
                RequestMessage::Reserve(message) => Request::Reserve(message.into()),
            }),
        })),
        State::Ended(json) => Progress::Ended(record(&json)?),
        State::Withdrawn(_) => Progress::Withdrawn,
    })
}

pub(super) fn cursor_message(id: CursorId, cursor: Option<&Cursor>) -> v1::CursorCopy {
    let json = cursor.and_then(|cursor| serde_json::to_vec(cursor).ok()).unwrap_or_default();
    v1::CursorCopy { id: id.0.to_be_bytes().to_vec(), json, pair: None }
}

pub(super) fn cursor(message: &v1::CursorCopy) -> Result<(CursorId, Option<Cursor>), Status> {
    let cursor = (!message.json.is_empty()).then(|| serde_json::from_slice(&message.json)).transpose();
    Ok((activation_id(&message.id)?, cursor.map_err(|_| bad("cursors.json", "a cursor as JSON"))?))
}

pub(super) fn vote_message(vote: &Vote) -> v1::Vote {
    match vote {
        Vote::Primary => v1::Vote { winner: Winner::Primary.into(), taken: Vec::new() },
        Vote::Backup(taken) => v1::Vote {
            winner: Winner::Backup.into(),
            taken: taken.iter().map(|id| id.0.to_be_bytes().to_vec()).collect(),
        },
    }
}

pub(super) fn vote(message: &v1::Vote) -> Result<Vote, Status> {
    match message.winner() {
        Winner::Unspecified => Err(missing("winner")),
        Winner::Primary => Ok(Vote::Primary),
        Winner::Backup => {
            let taken = message.taken.iter().map(|id| activation_id(id));
            Ok(Vote::Backup(Arc::new(taken.collect::<Result<_, _>>()?)))
        }
    }
}

/// A notice replaces the last log lines if they do not fit.
pub(crate) fn record_json(record: &ActivationRecord, most_bytes: usize) -> Vec<u8> {
    let mut json = aside_if_large(record.approximate_bytes(), || record.to_json());
    let mut lines = record.logs.len();
    while json.len() > most_bytes && lines > 0 {
        lines /= 2;
        let mut shorter = record.clone();
        shorter.logs.truncate(lines);
        shorter
            .logs
            .push(format!("{} stderr: [this copy of the record lacks further lines]", log_stamp(record.end_ms)));
        json = shorter.to_json();
    }
    json
}

pub(crate) fn record(json: &[u8]) -> Result<Arc<ActivationRecord>, Status> {
    aside_if_large(json.len(), || serde_json::from_slice(json))
        .map_err(|_| bad("record", "an activation record as JSON"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_pairs_id_fits_no_other_members() {
        let member = |folder| Member { node: embermesh_core::NodeId::new("n"), folder: FolderId(folder) };
        let mut pair = Pair { id: PairId::default(), primary: member(1), backup: member(2), witness: Some(member(3)) };
        pair.id = new_id(&pair);
        assert!(is_id_of_members(&pair_message(&pair)));
        assert!(!is_id_of_members(&pair_message(&Pair { primary: member(3), ..pair })));
    }

    #[test]
    fn a_record_that_no_message_holds_is_copied_with_fewer_log_lines_and_says_so() {
        let mut large = crate::activations::records::tests::record("guest", "loud", 1, 1);
        large.logs = vec!["\u{1}".repeat(1 << 20); 3];
        let copy = record(&record_json(&large, 12 << 20)).unwrap();
        assert!(copy.logs.len() == 2 && copy.logs[0] == large.logs[0]);
        assert!(copy.logs[1].contains("lacks further lines"));
    }
}
