//! Builds the record of a finished activation, and stores it once its log lines have arrived.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::cause::ColdCause;
use embermesh_core::history::Fact;
use embermesh_core::output::Served;
use embermesh_core::{ActivationId, Input, NodeId};
use embermesh_host::blocking::aside_if_large;
use embermesh_host::clock::log_stamp;
use embermesh_proto::v1;
use embermesh_store::annotations::{Annotations, RecordedLimits, UsualAnnotations};
use embermesh_store::journal::{AcceptedCall, PATIENCE};
use embermesh_store::replica_rows::{RecordCopy, Writes};
use embermesh_store::{ActivationRecord, ActivationResponse, ActivationStatus};
use embermesh_types::action::Limits;
use embermesh_types::calls::Calls;
use embermesh_types::name;
use tokio::time::timeout;

use super::async_invoke::Source;
use super::sequence::{self, Components};
use super::{Activation, Invoker};
use crate::actions::registry::entity::Action;
use crate::activations::failure_record;
use crate::activations::replication::Progress;
use crate::containers::logbook::{ContainerLog, missing_lines};
use crate::containers::outcome::Outcome;

const FETCH_LOGS: Duration = Duration::from_secs(4);

/// How an activation ended at its origin.
pub(crate) struct Ended {
    pub(crate) outcome: Outcome,
    pub(crate) served: Option<Served>,
    /// The revision that ran, which may be newer than the one that was called.
    pub(crate) revision: Option<Arc<Action>>,
    pub(crate) started_ms: u64,
    pub(crate) waited: Duration,
    pub(crate) init_ms: Option<u64>,
    /// Why a container had to be started for it.
    pub(crate) cold: Option<Arc<ColdCause>>,
    /// The peer that ran the activation and has its log lines. A local run sets `log` instead.
    pub(crate) ran_at: Option<NodeId>,
    pub(crate) log: Option<Arc<ContainerLog>>,
    pub(crate) indeterminate: bool,
    /// What a sequence ran.
    pub(crate) components: Option<Box<Components>>,
}

impl Ended {
    /// The activation did not run, or its location is unknown.
    pub(crate) fn without_run(activation: &Activation, outcome: Outcome) -> Self {
        Self {
            outcome,
            served: None,
            started_ms: activation.arrived_ms,
            waited: activation.arrived.elapsed(),
            init_ms: None,
            revision: None,
            cold: None,
            ran_at: None,
            log: None,
            indeterminate: false,
            components: None,
        }
    }

    /// The activation ran at a peer.
    pub(crate) fn remote(outcome: Outcome, served: Served, started_ms: u64, waited: Duration, peer: NodeId) -> Self {
        Self {
            outcome,
            served: Some(served),
            started_ms,
            waited,
            init_ms: None,
            revision: None,
            cold: None,
            ran_at: Some(peer),
            log: None,
            indeterminate: false,
            components: None,
        }
    }

    /// Whether the activation ran can't be determined.
    pub(crate) fn indeterminate(activation: &Activation, why: &str) -> Self {
        let outcome = Outcome::failed(ActivationStatus::InternalError, why);
        Self { indeterminate: true, ..Self::without_run(activation, outcome) }
    }
}

impl Invoker {
    pub(super) fn count(&self, activation: &Activation, ended: &Ended) {
        let (metrics, took) = (self.context.metrics(), activation.arrived.elapsed());
        metrics.invoke_seconds.record(took);
        if let Some(served) = ended.served {
            metrics.served(served);
            metrics.wait_seconds.record(ended.waited);
        }
        self.book(activation, ended, took);
    }

    /// Counts the call for its action.
    pub(super) fn book(&self, activation: &Activation, ended: &Ended, took: Duration) {
        self.context.telemetry().calls().count(&activation.call.namespace, &activation.call.name, |calls| {
            tally(calls, took, ended.outcome.status != ActivationStatus::Success, ended.served, ended.cold.as_deref());
        });
    }

    /// Builds the record. It is stored in the background once its log lines have arrived.
    pub(crate) fn record(self: &Arc<Self>, activation: &Arc<Activation>, mut ended: Ended) -> Arc<ActivationRecord> {
        let ran = ended.revision.take();
        let entry = ran.as_ref().unwrap_or(&activation.entry);
        let end_ms = ended.started_ms + ended.outcome.took.as_millis() as u64;
        // As in OpenWhisk, the duration includes the part of the initialisation that the activation waited for.
        let waited_ms = ended.waited.as_millis() as u64;
        let init_ms = ended.init_ms.map(|init_ms| init_ms.min(waited_ms));
        let start_ms = ended.started_ms.saturating_sub(init_ms.unwrap_or(0));
        let waited_ms = waited_ms - init_ms.unwrap_or(0);
        let Limits { concurrency, logs, memory, timeout, .. } = entry.limits;
        if let Some(ticket) = activation.topmost().admission().filter(|_| ended.components.is_none()) {
            ticket.charge(memory, ended.outcome.took);
        }
        let memory = ended.components.as_ref().and_then(|components| components.largest_memory_mb).unwrap_or(memory);
        let mut annotations = Annotations::new(UsualAnnotations {
            path: [entry.namespace.as_str(), &entry.name].join("/"),
            kind: entry.kind.as_str(),
            timed_out: ended.outcome.timed_out,
            wait_ms: waited_ms,
            limits: RecordedLimits { concurrency, logs, memory, timeout },
            memory_used_mb: ended.outcome.memory_used_mb.filter(|_| ended.components.is_none()),
            init_ms,
            served: ended.served.map(served_name),
            revision: entry.revision.to_string(),
            node: ended.ran_at.as_ref().or(ended.log.as_ref().map(|_| self.context.id())).cloned(),
        });
        if ended.outcome.has_woken && ended.components.is_none() {
            annotations.add("woken", true);
        }
        if let Some(cause) = &ended.cold {
            annotations.add("coldStart", cause.name());
            annotations.add("coldStartDetail", cause.seen_by(&activation.call.namespace).to_string());
        }
        if let Some(trace) = self.trace(activation, &ended) {
            annotations.add("trace", trace);
        }
        if ended.indeterminate {
            annotations.add("indeterminate", true);
        }
        if let Some(binding) = activation.binding() {
            annotations.add("binding", binding);
        }
        let mut record = ActivationRecord {
            activation_id: activation.hex.clone(),
            namespace: activation.topmost().call.namespace.clone(),
            name: name::called("", &activation.call.name).1.to_owned(),
            cause: activation.cause.as_ref().map(|sequence| sequence.hex.clone()),
            version: entry.version.clone(),
            subject: activation.call.subject.clone(),
            start_ms,
            end_ms,
            duration_ms: end_ms - start_ms,
            publish: false,
            logs: std::mem::take(&mut ended.outcome.start_logs),
            annotations,
            response: ActivationResponse::new(ended.outcome.status, ended.outcome.result.take()),
        };
        sequence::complete_record(&mut record, activation, ended.components.as_deref());
        let own_lines = ended.outcome.log_lines;
        let no_lines = match (&ended.ran_at, &ended.log) {
            (Some(_), _) => own_lines == Some(0),
            (None, Some(log)) => log.was_silent(&activation.hex, own_lines),
            (None, None) => true,
        };
        let record = Arc::new(record);
        let (invoker, id, mut stored) = (self.clone(), activation.id, record.clone());
        if activation.durability.is_promised() {
            let activation = activation.clone();
            self.context.lifecycle().track(async move {
                if !no_lines {
                    invoker.add_lines(Arc::make_mut(&mut stored), &ended).await;
                }
                invoker.conclude(&activation, stored, ended.indeterminate).await;
            });
        } else if no_lines {
            aside_if_large(stored.response.result_bytes(), || self.records.writer().record(&stored));
        } else {
            let announced = self.records.writer().awaiting_logs().announce(id);
            self.context.lifecycle().track(async move {
                invoker.add_lines(Arc::make_mut(&mut stored), &ended).await;
                invoker.records.add(stored).await;
                drop(announced);
            });
        }
        record
    }

    /// Stores the record of an activation that nobody waits for, and begins what follows a failure.
    pub(super) async fn conclude(
        self: &Arc<Self>,
        activation: &Arc<Activation>,
        mut record: Arc<ActivationRecord>,
        is_indeterminate: bool,
    ) {
        let follow_up = match record.response.success {
            true => None,
            false => Box::pin(self.accept_follow_up(activation, &mut record, is_indeterminate)).await,
        };
        if activation.durability.is_promised() {
            self.end_pending(activation.id, record.clone()).await;
        } else if self.has_one_copy(activation.id, &activation.call.transaction_id) {
            // A copy of the record would outlive the follow-up that it names, and the next heir would begin no other.
            timeout(PATIENCE, self.journal.end(activation.id, record.clone())).await.ok();
        } else {
            self.store_unjournaled(record.clone()).await;
        }
        if let Source::Watched(watcher, _) = &activation.first_attempt().durability.source
            && follow_up.as_ref().is_none_or(|next| next.first_attempt().id == next.id)
        {
            watcher.try_send(record).ok();
        }
        follow_up.into_iter().for_each(|next| self.spawn_follow_up(next));
    }

    /// Stores a record that replaces no journal entry. What it tells of is durable, so a slow disk is not waited out.
    pub(crate) async fn store_unjournaled(&self, record: Arc<ActivationRecord>) {
        let records = vec![RecordCopy { record, folders: vec![self.context.identity().folder()] }];
        timeout(PATIENCE, self.journal.write(Writes { records, ..Writes::default() })).await.ok();
    }

    /// Records the failure of a pending activation that can't run, and has no follow-up.
    pub(crate) async fn record_failed(&self, accepted: &AcceptedCall, why: &str, indeterminate: bool) {
        self.end_pending(accepted.id, failure_record(accepted, why, indeterminate, self.context.wall_ms()).into())
            .await;
    }

    /// Replaces the pending journal entry with the record. The record becomes visible once it is on disk.
    async fn end_pending(&self, id: ActivationId, record: Arc<ActivationRecord>) {
        if let Some(entry) = self.replication.entry(id) {
            return entry.set(Progress::Ended(record));
        }
        self.context.record_history(Fact::Recording { activation: id });
        match self.journal.end(id, record).await {
            Ok(()) => {
                self.context.record_history(Fact::Recorded { activation: id });
                self.context.step(Input::BodyDropped { activation: id });
            }
            Err(error) => {
                tracing::warn!(activation = %id, %error, "could not store the record: the activation stays pending");
            }
        }
    }

    /// Fetches the log lines of an activation that ran at a peer. Returns `None` if the request fails.
    async fn call_logs(&self, peer: &NodeId, activation: &str) -> Option<Vec<String>> {
        let mut client = self.membership.peers().client(peer)?;
        let id = u128::from_str_radix(activation, 16).unwrap_or_default();
        let message = v1::LogsRequest { activation_id: id.to_be_bytes().to_vec() };
        match timeout(FETCH_LOGS, client.logs(message)).await {
            Ok(Ok(reply)) => Some(reply.into_inner().lines),
            _ => None,
        }
    }

    async fn add_lines(&self, record: &mut ActivationRecord, ended: &Ended) {
        let id = &record.activation_id;
        record.logs = match (&ended.ran_at, &ended.log) {
            (Some(peer), _) if peer == self.context.id() => self.containers.logbook().fetch(id).await,
            (Some(peer), _) => self.call_logs(peer, id).await.unwrap_or_else(|| {
                let at = log_stamp(self.context.wall_ms());
                vec![format!("{at} stderr: [the log lines could not be fetched from node {peer}, where it ran]")]
            }),
            (None, Some(log)) => log.take(id, ended.outcome.log_lines).await,
            (None, None) => Vec::new(),
        };
        // An owner that has dropped a run's lines no longer knows their number.
        if let (true, Some(lost @ 1..)) = (record.logs.is_empty(), ended.outcome.log_lines) {
            record.logs.push(missing_lines(lost as usize));
        }
    }
}

/// Adds a call that has ended to the counts of its action.
pub(crate) fn tally(
    calls: &mut Calls,
    took: Duration,
    has_failed: bool,
    served: Option<Served>,
    cold: Option<&ColdCause>,
) {
    calls.end(took.as_micros() as u64);
    calls.failed += u64::from(has_failed);
    if let Some(cause) = cold {
        *calls.cold_reasons.entry(cause.name().to_owned()).or_default() += 1;
    }
    match served {
        None => {}
        Some(Served::Cold) => calls.cold += 1,
        Some(_) if cold.is_some() => calls.cold += 1,
        Some(Served::Local) => calls.local += 1,
        Some(Served::HeldLease | Served::NewLease) => calls.leased += 1,
        Some(Served::Resumed) => calls.resumed += 1,
    }
}

/// The value of the `served` annotation: how the activation got its slot.
fn served_name(served: Served) -> &'static str {
    match served {
        Served::Local => "local",
        Served::HeldLease => "leased",
        Served::NewLease => "leased_new",
        Served::Resumed => "resumed",
        Served::Cold => "cold",
    }
}
