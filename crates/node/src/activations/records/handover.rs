//! Copies of activation records. Unless `journal.copies` is 1, a node restores the second copy of a record whose other holder
//! has gone. A node that leaves hands all its records over. The rules are the core's ([`embermesh_core::copies`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::copies::{FolderId, add_folders, in_order, lacks_copy};
use embermesh_proto::v1;
use embermesh_store::replica_rows::{Among, RecordCopy, Writes};
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::Records;
use crate::activations::check_takes_copies;
use crate::activations::replication::wire;
use crate::peers::{reply_within, transfer_time};

/// How long a peer may take to store one batch.
const BATCH_PATIENCE: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Records that began in the same span go to the same peer, so that a batch needs few calls.
const SPAN_MS: u64 = 60_000;

const STAY_BEHIND: &str = "some activation records were not handed over and stay in this node's data folder only";

/// One pass over the records.
struct Pass {
    among: Among,
    /// The target number of copies of each record.
    copies: usize,
    /// The folders whose copies count.
    present: BTreeSet<FolderId>,
    /// The number of the next record.
    next: u64,
    /// Peers that refused in this pass, and why.
    refused: BTreeMap<NodeId, Status>,
    /// Records that no peer took.
    unplaced: usize,
}

impl Pass {
    fn new(among: Among, copies: u32, present: BTreeSet<FolderId>, next: u64) -> Self {
        Self { among, copies: copies as usize, present, next, refused: BTreeMap::new(), unplaced: 0 }
    }
}

impl Records {
    /// Answers once the records are on disk.
    pub(crate) async fn on_keep_records(
        &self,
        request: v1::KeepRecordsRequest,
    ) -> Result<v1::KeepRecordsReply, Status> {
        check_takes_copies(&self.journal, &self.context)?;
        let mut writes = Writes::default();
        for copy in request.records {
            let folders = copy.folders.into_iter().map(FolderId).chain([self.context.identity().folder()]).collect();
            writes.records.push(RecordCopy { record: wire::record(&copy.json)?, folders });
        }
        self.journal.write(writes).await.map_err(|error| Status::unavailable(error.to_string()))?;
        // A leave that began during the write may have missed these records.
        check_takes_copies(&self.journal, &self.context)?;
        Ok(v1::KeepRecordsReply { folder: self.context.identity().folder().0 })
    }

    /// Restores second copies as nodes come and go. A peer counts as gone after `journal.takeover_after`.
    pub(crate) async fn restore_copies(&self) {
        let settings = &self.context.config().journal;
        let (mut seen, mut before, mut next) = (BTreeMap::new(), BTreeSet::new(), 0);
        let (mut not_before, mut pause) = (Instant::now() + settings.takeover_after, FIRST_PAUSE);
        loop {
            sleep(settings.heartbeat()).await;
            let now = Instant::now();
            seen.extend(self.membership.peers().folders(|peer| peer.live).into_values().map(|folder| (folder, now)));
            seen.retain(|_, at| now - *at < settings.takeover_after);
            let least_peers = if settings.copies.is_some() { 1 } else { 2 };
            if now < not_before || seen.len() < least_peers {
                continue;
            }
            let present: BTreeSet<_> = seen.keys().copied().chain([self.context.identity().folder()]).collect();
            if !present.is_superset(&before) {
                next = 0;
            }
            before.clone_from(&present);
            let mut pass = Pass::new(Among::CopiedRecords, 2, present, next);
            if self.copy_records(&mut pass).await.is_ok() && pass.unplaced == 0 {
                (next, pause) = (pass.next, FIRST_PAUSE);
            } else {
                (not_before, pause) = (Instant::now() + pause, (pause * 2).min(LONGEST_PAUSE));
            }
        }
    }

    /// After the drain of a leave: hands over the records that no peer has yet, those of the last calls.
    pub(crate) async fn hand_last_records_over(&self) {
        let handed = timeout(BATCH_PATIENCE, self.hand_records_over(1)).await;
        if let Err(reason) = handed.unwrap_or_else(|_| Err("the hand-over timed out".to_owned())) {
            tracing::warn!(reason, "{STAY_BEHIND}");
        }
    }

    /// One try to bring this node's records to peers before a leave. Fails if a peer that might take them failed.
    pub(crate) async fn hand_records_over(&self, copies: u32) -> Result<(), String> {
        let staying: BTreeSet<_> = self.membership.peers().folders(|peer| peer.stays()).into_values().collect();
        if staying.is_empty() {
            if let Some(peer) = self.membership.peers().out_of_reach() {
                return Err(format!("{peer} can't be reached"));
            }
            tracing::warn!(reason = "no peer is live", "{STAY_BEHIND}");
            return Ok(());
        }
        self.flush().await;
        // Peers remove their oldest records to make room. Where all stores are full, each node gives up the same share.
        let (peers, bound) = (staying.len() as u64, self.context.config().store.retention_bytes.bytes());
        let mut pass = Pass::new(Among::Newest { bytes: bound / (peers + 1) * peers }, copies, staying, 0);
        self.copy_records(&mut pass).await?;
        // Peers that are also leaving will never accept the records.
        let may_pass = |status: &Status| status.code() != Code::FailedPrecondition;
        if let Some((peer, status)) = pass.refused.iter().find(|(_, status)| pass.unplaced > 0 && may_pass(status)) {
            return Err(format!("{peer}: {}", status.message()));
        }
        if pass.unplaced > 0 && copies == 1 {
            tracing::warn!(records = pass.unplaced, reason = "no peer accepts the records", "{STAY_BEHIND}");
        }
        Ok(())
    }

    /// Gives one more copy to each record that lacks one.
    async fn copy_records(&self, pass: &mut Pass) -> Result<(), String> {
        let copies = pass.copies;
        loop {
            let (present, among, from) = (pass.present.clone(), pass.among, pass.next);
            let scanned = self.reading(move |writer| {
                writer.copies().scan(from, among, &|folders| lacks_copy(folders, &present, copies))
            });
            let scanned = scanned.await.map_err(|error| error.to_string())?;
            let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for mut copy in scanned.records {
                add_folders(&mut copy.folders, &[self.context.identity().folder()]);
                groups.entry((copy.record.start_ms / SPAN_MS, copy.folders.clone())).or_default().push(copy);
            }
            for ((span, folders), mut records) in groups {
                let Some(folder) = self.place(&span.to_string(), &folders, &records, pass).await else {
                    pass.unplaced += records.len();
                    continue;
                };
                records.iter_mut().for_each(|copy| copy.folders.push(folder));
                // Skip this write on a failing disk. The records are then sent again, which is harmless.
                if self.journal.trouble().is_none() {
                    timeout(BATCH_PATIENCE, self.journal.write(Writes { records, ..Writes::default() })).await.ok();
                }
            }
            pass.next = scanned.next;
            if !scanned.has_more {
                return Ok(());
            }
        }
    }

    /// Sends the records to the first peer in order that takes them.
    async fn place(&self, key: &str, have: &[FolderId], records: &[RecordCopy], pass: &mut Pass) -> Option<FolderId> {
        let mut peers = self.membership.peers().folders(|peer| peer.stays());
        peers.retain(|peer, folder| !have.contains(folder) && !pass.refused.contains_key(peer));
        for peer in in_order(key, peers.keys()) {
            let folders: Vec<u64> = have.iter().map(|folder| folder.0).collect();
            let message = |copy: &RecordCopy| v1::RecordCopy {
                json: wire::record_json(&copy.record, wire::MOST_RECORD_BYTES),
                folders: folders.clone(),
            };
            let request = v1::KeepRecordsRequest { records: records.iter().map(message).collect() };
            let bytes = request.encoded_len();
            let mut client = self.membership.peers().client_for(peer, bytes)?;
            match reply_within(BATCH_PATIENCE + transfer_time(bytes), client.keep_records(request)).await {
                Ok(reply) => return Some(FolderId(reply.folder)),
                Err(status) => drop(pass.refused.insert(peer.clone(), status)),
            }
        }
        None
    }
}
