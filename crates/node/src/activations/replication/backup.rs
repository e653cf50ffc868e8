//! The backup's side of a pair: it holds the primary's entries, and takes them over when the primary falls silent.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_core::ActivationId;
use embermesh_core::history::Fact;
use embermesh_core::replication::{PairId, PairState, Role};
use embermesh_proto::v1;
use embermesh_store::journal::AcceptedCall;
use embermesh_store::replica_rows::{RecordCopy, Writes};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::rows::WriteRows as _;
use super::{Link, Pair, Progress, Replication, State, wire};
use crate::activations::check_takes_copies;
use crate::config::JournalSection;
use crate::peers::convert::{activation_id, bad, missing};

/// Maximum entries that a node holds for all primaries together.
const MOST_COPIES: usize = 1 << 18;
/// Maximum total size of those entries' parameters, in multiples of `protocol.queue_bytes`.
const MOST_QUEUES: u64 = 4;

/// The entries that this node holds for one pair.
#[derive(Debug)]
pub(super) struct Copies {
    entries: BTreeMap<ActivationId, (Arc<AcceptedCall>, Progress)>,
    bytes: u64,
    heard: Instant,
    has_bid: bool,
}

struct Change {
    id: ActivationId,
    call: Option<Arc<AcceptedCall>>,
    progress: Progress,
}

impl Copies {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = ActivationId> {
        self.entries.keys().copied()
    }

    /// Whether the primary may still have the pair open, and send more.
    pub(super) fn is_in_use(&self, settings: &JournalSection) -> bool {
        self.heard.elapsed() < 2 * settings.heartbeat()
    }

    fn insert(&mut self, accepted: Arc<AcceptedCall>, progress: Progress) {
        self.bytes += accepted.params.len() as u64;
        self.entries.insert(accepted.id, (accepted, progress));
    }

    fn apply(&mut self, pair: &Pair, Change { id, call, progress }: Change, writes: &mut Writes) {
        let known = self.entries.remove(&id).map(|(accepted, _)| accepted);
        self.bytes -= known.as_ref().map_or(0, |accepted| accepted.params.len() as u64);
        if progress.is_final() {
            writes.remove_entry(pair.id, id);
            if let Progress::Ended(record) = progress {
                writes.records.push(RecordCopy { record, folders: vec![pair.primary.folder, pair.backup.folder] });
            }
        } else if let Some(accepted) = known.or_else(|| call.inspect(|accepted| writes.put_call(pair, accepted))) {
            writes.put_progress(pair.id, id, &progress);
            self.insert(accepted, progress);
        }
    }
}

impl State {
    /// Records contact from the pair's primary. Fails if the pair has ended.
    fn hear(&mut self, pair: PairId) -> Result<(), Status> {
        let copies = self.copies.get_mut(&pair);
        if !self.votes.takes_copies(pair) || copies.as_ref().is_some_and(|copies| copies.has_bid) {
            return Err(Status::aborted("the pair has ended"));
        }
        if let Some(copies) = copies {
            copies.heard = Instant::now();
        }
        Ok(())
    }

    fn check_batch(&self, pair: PairId, changes: &[Change], most_bytes: u64) -> Result<(), Status> {
        let is_full = self.copies.values().map(Copies::len).sum::<usize>() >= MOST_COPIES
            || self.copies.values().map(|copies| copies.bytes).sum::<u64>() >= most_bytes;
        for Change { id, call, .. } in changes {
            if call.is_none() {
                self.copies.get(&pair).and_then(|copies| copies.entries.get(id)).ok_or_else(|| missing("call"))?;
            } else if is_full {
                return Err(Status::resource_exhausted("the backup has reached its limit of copies"));
            } else if self.pending.get(id).is_some_and(|entry| !entry.is_released()) {
                return Err(Status::aborted("the backup has yet to learn that it lost one of the activations"));
            }
        }
        Ok(())
    }
}

impl Replication {
    /// Handles a primary's request to stand by as backup or witness, or its heartbeat for an existing pair.
    pub(crate) fn on_standby(&self, request: v1::StandbyRequest) -> Result<v1::StandbyReply, Status> {
        check_takes_copies(&self.journal, &self.context)?;
        let mut state = self.state.lock();
        if request.pair.is_some() {
            let pair = wire::pair(request.pair)?;
            pair.role_of(self.context.identity().folder())?;
            state.hear(pair.id)?;
        }
        state.stood_by = Some(Instant::now());
        Ok(v1::StandbyReply { folder: self.context.identity().folder().0 })
    }

    /// Answers once the batch is on disk.
    pub(crate) async fn on_copy_journal(self: &Arc<Self>, request: v1::CopyJournalRequest) -> Result<(), Status> {
        let pair = wire::pair(request.pair)?;
        if pair.role_of(self.context.identity().folder())? != Role::Backup {
            return Err(bad("pair.backup", "the node that is called"));
        }
        let changes = request.changes.into_iter().map(|change| {
            let id = activation_id(&change.activation_id)?;
            let progress = wire::progress(change.progress.unwrap_or_default())?;
            Ok(Change { id, call: change.call.map(|call| wire::call(id, call)), progress })
        });
        let changes = changes.collect::<Result<Vec<_>, Status>>()?;
        check_takes_copies(&self.journal, &self.context)?;
        let durable = {
            let mut state = self.state.lock();
            state.hear(pair.id)?;
            state.check_batch(
                pair.id,
                &changes,
                self.context.config().protocol.queue_bytes.bytes().saturating_mul(MOST_QUEUES),
            )?;
            let (copies, mut writes) = (self.copies_of(&mut state, &pair), Writes::default());
            changes.into_iter().for_each(|change| copies.apply(&pair, change, &mut writes));
            self.journal.write(writes)
        };
        durable.await.map_err(|error| Status::unavailable(error.to_string()))
    }

    pub(super) fn resume_copies(self: &Arc<Self>, pair: Pair, entries: Vec<(Arc<AcceptedCall>, Progress)>) {
        let mut state = self.state.lock();
        let copies = self.copies_of(&mut state, &pair);
        entries.into_iter().for_each(|(accepted, progress)| copies.insert(accepted, progress));
    }

    fn copies_of<'s>(self: &Arc<Self>, state: &'s mut State, pair: &Pair) -> &'s mut Copies {
        state.copies.entry(pair.id).or_insert_with(|| {
            self.context.lifecycle().until_stopped(self.clone().watch_primary(pair.clone()));
            Copies { entries: BTreeMap::new(), bytes: 0, heard: Instant::now(), has_bid: false }
        })
    }

    /// Takes over if the primary falls silent. Runs as long as this node holds entries of the pair, or may get more.
    async fn watch_primary(self: Arc<Self>, pair: Pair) {
        let settings = &self.context.config().journal;
        let entries = loop {
            sleep(settings.heartbeat() / 2).await;
            let State { copies: all, votes, .. } = &mut *self.state.lock();
            let is_open = |copies: &Copies| copies.is_in_use(settings) && votes.get(pair.id).is_none();
            let Some(copies) = all.get_mut(&pair.id).filter(|copies| copies.len() > 0 || is_open(copies)) else {
                all.remove(&pair.id);
                return;
            };
            let is_silent = copies.heard.elapsed() >= settings.takeover_after;
            if is_silent && !self.context.lifecycle().is_stopping() || votes.get(pair.id).is_some() {
                copies.has_bid = true;
                break copies.entries.values().cloned().collect();
            }
        };
        let verdict = self.bid(&pair, Role::Backup).await;
        self.take_over(&pair, verdict, entries).await;
        self.state.lock().copies.remove(&pair.id);
    }

    /// Resumes the entries that the verdict assigns to this node, and removes the others.
    async fn take_over(
        self: &Arc<Self>,
        pair: &Pair,
        verdict: PairState,
        mut entries: Vec<(Arc<AcceptedCall>, Progress)>,
    ) {
        if let PairState::Decided(vote) = &verdict {
            let mut writes = Writes::default();
            for (accepted, _) in entries.extract_if(.., |(accepted, _)| !vote.leaves_to(Role::Backup, accepted.id)) {
                writes.remove_entry(pair.id, accepted.id);
            }
            drop(self.journal.write(writes));
            if !entries.is_empty() {
                self.state.lock().taken_over += entries.len() as u64;
                let (primary, activations) = (&pair.primary.node, entries.len());
                tracing::warn!(%primary, activations, "this node takes over the accepted activations of a silent peer");
            }
        }
        let link = Link::new(pair.clone(), verdict);
        while !entries.is_empty() {
            // This node may still be running an activation that it lost in an earlier takeover. That entry must wait.
            let mut pending = Vec::new();
            entries.retain(|(accepted, progress)| {
                let is_resumed = self.resume_entry(accepted.clone(), progress.clone(), link.clone(), Role::Backup);
                if is_resumed {
                    self.context.record_history(Fact::TakenOver { activation: accepted.id });
                    pending.extend(progress.entry(accepted));
                }
                !is_resumed
            });
            self.count_bodies(&pending);
            // The receiver waits for nothing else, so this needs no deadline. It is gone only at shutdown, and then the
            // entries are on disk for the next start.
            self.taken_over.send(pending).await.ok();
            sleep(self.context.config().journal.heartbeat() / 2).await;
        }
    }
}
