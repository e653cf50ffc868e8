//! The journal entries for which this node is the primary. The activation's task sets an entry's progress and waits for
//! confirmation. A separate task per entry makes the latest progress durable on both nodes, and moves the entry to a
//! new pair when necessary.

use std::collections::btree_map;
use std::sync::Arc;

use embermesh_core::Input;
use embermesh_core::copies::FolderId;
use embermesh_core::history::Fact;
use embermesh_core::replication::{Next, Replica, Role};
use embermesh_proto::v1;
use embermesh_store::ActivationRecord;
use embermesh_store::journal::{AcceptedCall, JournalError, PATIENCE, Started};
use embermesh_store::replica_rows::{RecordCopy, Writes};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::rows::WriteRows as _;
use super::{Link, Progress, Replication, wire};
use crate::activations::failure_record;
use crate::peers::transfer_time;
use crate::security::peer_authorization::add_mandate;

const ABANDONED: &str =
    "The other nodes that knew of this activation stayed out of reach: whether it ran is not known.";

/// A replicated entry, as the activation's task sees it.
#[derive(Debug)]
pub(crate) struct ReplicatedEntry {
    /// The latest progress and its version.
    latest: watch::Sender<(u64, Progress)>,
    status: watch::Sender<Status>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Status {
    /// The version that may take effect.
    confirmed: u64,
    /// This node's disk has the entry.
    is_stored: bool,
    /// A backup has had the entry.
    was_copied: bool,
    is_disputed: bool,
    /// The activation is no longer this node's: it was taken over or abandoned.
    is_released: bool,
}

/// The entry's own task.
struct Replicator {
    replication: Arc<Replication>,
    accepted: Arc<AcceptedCall>,
    entry: Arc<ReplicatedEntry>,
    link: Arc<Link>,
    replica: Replica,
}

impl ReplicatedEntry {
    /// Updates the entry's progress, unless it is already final.
    pub(crate) fn set(&self, progress: Progress) {
        self.latest.send_modify(|latest| {
            if !latest.1.is_final() {
                *latest = (latest.0 + 1, progress);
            }
        });
    }

    /// Records a dispatch, which may proceed once this succeeds. Does not wait for a verdict, because the caller holds
    /// a slot.
    pub(crate) async fn dispatch(&self, started: Started) -> Result<(), JournalError> {
        let is_held_up = |status: &Status| status.is_disputed || status.is_released;
        if is_held_up(&self.status.borrow()) {
            return Err(JournalError::NoBackup);
        }
        self.set(Progress::Pending(Some(started)));
        let version = self.latest.borrow().0;
        match timeout(PATIENCE, self.status_once(|status| status.confirmed >= version || is_held_up(status))).await {
            Ok(status) if status.confirmed >= version => Ok(()),
            _ => Err(JournalError::NoBackup),
        }
    }

    /// Waits until the latest progress is confirmed, or the activation is released.
    pub(crate) async fn settled(&self) {
        let version = self.latest.borrow().0;
        self.status_once(|status| status.is_released || status.confirmed >= version && !status.is_disputed).await;
    }

    pub(crate) fn is_released(&self) -> bool {
        self.status.borrow().is_released
    }

    pub(super) fn is_disputed(&self) -> bool {
        self.status.borrow().is_disputed
    }

    /// The activation waits for a slot, and both nodes know it.
    pub(super) fn is_at_rest(&self) -> bool {
        let (version, progress) = &*self.latest.borrow();
        let waits = matches!(progress, Progress::Pending(started) if started.as_ref().is_none_or(Started::is_nowhere));
        waits && self.status.borrow().confirmed >= *version
    }

    async fn status_once(&self, holds: impl FnMut(&Status) -> bool) -> Status {
        self.status.subscribe().wait_for(holds).await.map(|status| *status).unwrap_or_default()
    }
}

impl Replication {
    /// Succeeds once the activation is on the disks of this node and of a backup, or only on this node's if the copy is optional.
    pub(crate) async fn accept_replicated(
        self: &Arc<Self>,
        accepted: Arc<AcceptedCall>,
        started: Option<Started>,
    ) -> Result<(), JournalError> {
        let link = match self.open_pair().await {
            Some(link) => link,
            None if self.is_copy_optional() => return self.journal.accept(accepted, started).await,
            None => {
                // A node that has just started may know no peer yet.
                self.membership.wait_for_mesh().await;
                sleep(self.context.config().journal.heartbeat() / 4).await;
                self.open_pair().await.ok_or(JournalError::NoBackup)?
            }
        };
        let replica = Replica { activation: accepted.id, side: Role::Primary, stored: 0, copied: 0 };
        let transfer = transfer_time(accepted.params.len());
        self.journal.admit(accepted.id)?;
        let entry = self.replicate(accepted, Progress::Pending(started), link, replica).ok_or(JournalError::Closed)?;
        // Both are long enough to replace a silent backup. The longer one also outlasts a slow search for the next.
        let patience = match self.is_copy_optional() {
            true => PATIENCE,
            false => PATIENCE + 2 * self.context.config().journal.peer_timeout(),
        };
        let answered = entry.status_once(|status| status.confirmed > 0 || status.is_released);
        timeout(patience + transfer, answered).await.ok();
        let status = *entry.status.borrow();
        // The first version may take effect unconfirmed. A backup that wins has either that version, or no claim to the entry.
        let is_enough_here = self.is_copy_optional() && status.is_stored && !status.is_released;
        if status.was_copied || is_enough_here {
            return Ok(());
        }
        entry.set(Progress::Withdrawn);
        Err(JournalError::Unconfirmed)
    }

    /// Resumes an entry from this node's disk. Returns false while the node has another entry for that activation.
    pub(super) fn resume_entry(
        self: &Arc<Self>,
        accepted: Arc<AcceptedCall>,
        progress: Progress,
        link: Arc<Link>,
        side: Role,
    ) -> bool {
        let replica = Replica { activation: accepted.id, side, stored: 1, copied: 0 };
        self.replicate(accepted, progress, link, replica).is_some()
    }

    fn replicate(
        self: &Arc<Self>,
        accepted: Arc<AcceptedCall>,
        progress: Progress,
        link: Arc<Link>,
        replica: Replica,
    ) -> Option<Arc<ReplicatedEntry>> {
        let entry =
            Arc::new(ReplicatedEntry { latest: watch::Sender::new((1, progress)), status: watch::Sender::default() });
        match self.state.lock().pending.entry(accepted.id) {
            btree_map::Entry::Vacant(place) => place.insert(entry.clone()),
            btree_map::Entry::Occupied(_) => return None,
        };
        self.journal.set_pending(accepted.id, true);
        self.context.lifecycle().until_stopped(
            Replicator { replication: self.clone(), accepted, entry: entry.clone(), link, replica }.run(),
        );
        Some(entry)
    }
}

impl Replicator {
    async fn run(mut self) {
        // A write fails only when the journal has closed. The next incarnation resumes the entry.
        if self.replicate().await.is_ok() {
            let activation = self.accepted.id;
            self.replication.context.step(Input::BodyDropped { activation });
            self.replication.journal.set_pending(activation, false);
            self.replication.state.lock().pending.remove(&activation);
        }
    }

    /// Runs until the entry is removed from this node's disk.
    async fn replicate(&mut self) -> Result<(), JournalError> {
        let own = self.replication.context.identity().folder();
        loop {
            let (mut latest, mut pair) = (self.entry.latest.subscribe(), self.link.state.subscribe());
            let (version, progress) = latest.borrow().clone();
            let next = self.replica.next(version, &pair.borrow());
            match next {
                Next::Store => {
                    self.store(&progress, self.replica.stored == 0, Writes::default()).await?;
                    self.replica.stored = version;
                    // Nobody waits for this, so nobody is woken.
                    self.entry.status.send_if_modified(|status| {
                        status.is_stored = true;
                        false
                    });
                    continue;
                }
                Next::Copy => {
                    if self.link.copy(self.change(&progress)).await {
                        self.replica.copied = version;
                    }
                    continue;
                }
                Next::Confirm if progress.is_final() => {
                    return self.finish(progress, vec![own, self.link.pair.backup.folder]).await;
                }
                Next::Confirm => self.confirm(version, true),
                Next::AwaitVerdict => self.entry.status.send_modify(|status| status.is_disputed = true),
                Next::Move => match Box::pin(self.replication.open_pair()).await {
                    Some(link) => {
                        self.move_to(link, &progress).await?;
                        continue;
                    }
                    None if progress.is_final() => return self.finish(progress, vec![own]).await,
                    None => self.confirm(version, false),
                },
                Next::Drop => return self.release(None).await,
                Next::Abandon => return Box::pin(self.abandon(progress)).await,
            }
            tokio::select! {
                _ = latest.changed() => {}
                _ = pair.changed() => {}
                () = sleep(self.replication.context.config().journal.heartbeat()), if next == Next::Move => {}
            }
        }
    }

    async fn store(&self, progress: &Progress, is_first: bool, mut writes: Writes) -> Result<(), JournalError> {
        if is_first {
            writes.put_call(&self.link.pair, &self.accepted);
        }
        writes.put_progress(self.link.pair.id, self.accepted.id, progress);
        self.replication.journal.write(writes).await
    }

    fn change(&self, progress: &Progress) -> v1::JournalChange {
        let mut call = (self.replica.copied == 0).then(|| wire::call_message(&self.accepted));
        // Parameters and a record together could pass the size of a message, and an entry that has ended needs none.
        if let Some(call) = call.as_mut().filter(|_| progress.is_final()) {
            call.params.clear();
        }
        let mut progress = wire::progress_message(progress, wire::MOST_RECORD_BYTES);
        if let Some(keyring) = self.replication.keyring.as_deref()
            && let Some(v1::journal_progress::State::Dispatched(dispatch)) = &mut progress.state
            && let Some(request) = &mut dispatch.request
        {
            add_mandate(keyring, request);
        }
        v1::JournalChange { activation_id: self.accepted.id.0.to_be_bytes().to_vec(), call, progress: Some(progress) }
    }

    fn confirm(&self, version: u64, is_copied: bool) {
        self.entry.status.send_modify(|status| {
            (status.confirmed, status.is_disputed) = (version, false);
            status.was_copied |= is_copied;
        });
    }

    async fn move_to(&mut self, link: Arc<Link>, progress: &Progress) -> Result<(), JournalError> {
        let removal = self.removal(None);
        self.link = link;
        self.replica.moved();
        self.store(progress, true, removal).await
    }

    /// The record, if there is one, takes the entry's place.
    async fn finish(&self, progress: Progress, folders: Vec<FolderId>) -> Result<(), JournalError> {
        let Progress::Ended(record) = progress else { return self.replication.journal.write(self.removal(None)).await };
        let activation = self.accepted.id;
        self.replication.context.record_history(Fact::Recording { activation });
        self.replication.journal.write(self.removal(Some(RecordCopy { record, folders }))).await?;
        self.replication.context.record_history(Fact::Recorded { activation });
        Ok(())
    }

    /// Writes a record for the activation, unless a peer knows the activation.
    async fn abandon(&self, progress: Progress) -> Result<(), JournalError> {
        let record = match progress {
            Progress::Withdrawn => None,
            _ if self.replication.records.is_known_to_peers(&self.accepted.namespace, self.accepted.id).await => None,
            Progress::Ended(record) => Some(record),
            Progress::Pending(_) => {
                self.replication.context.metrics().indeterminate();
                Some(Arc::new(failure_record(&self.accepted, ABANDONED, true, self.replication.context.wall_ms())))
            }
        };
        self.release(record).await
    }

    /// Removes the entry, and waits until the activation's task has set a final progress.
    async fn release(&self, record: Option<Arc<ActivationRecord>>) -> Result<(), JournalError> {
        self.replication.context.record_history(Fact::TakenOver { activation: self.accepted.id });
        let record =
            record.map(|record| RecordCopy { record, folders: vec![self.replication.context.identity().folder()] });
        self.replication.journal.write(self.removal(record)).await?;
        self.entry.status.send_modify(|status| (status.is_released, status.is_disputed) = (true, false));
        self.replication.context.driver().cancel(self.accepted.id);
        self.entry.latest.subscribe().wait_for(|(_, progress)| progress.is_final()).await.ok();
        Ok(())
    }

    fn removal(&self, record: Option<RecordCopy>) -> Writes {
        let mut writes = Writes { records: Vec::from_iter(record), ..Writes::default() };
        writes.remove_entry(self.link.pair.id, self.accepted.id);
        writes
    }
}
