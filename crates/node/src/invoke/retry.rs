//! Follows a failed asynchronous activation with a retry, or with a call of its action's failure handler.
//!
//! A follow-up is an activation of its own, and is in the journal before the failed one leaves it. Its id derives from
//! that one's, so a recovery sees that it exists. Its transaction id counts the retries, and its time of acceptance is
//! the end of its backoff.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::node::FORECAST_US;
use embermesh_core::policy::VetoReason;
use embermesh_core::retry::LONGEST_BACKOFF_MS;
use embermesh_core::share::Bound;
use embermesh_core::{ActivationId, Input};
use embermesh_store::ActivationRecord;
use embermesh_store::journal::AcceptedCall;
use embermesh_types::json::ObjectWriter;
use serde_json::json;
use serde_json::value::RawValue;
use tokio::time::{Instant, sleep_until};

use super::async_invoke::{Durability, Source};
use super::invocation::Call;
use super::recovery::UNKNOWN_ACTION;
use super::tick::{Superseded, YIELDED, lost_at};
use super::{Activation, CANCELLED, Invoker};
use crate::activations::failure_record;
use crate::activations::records::{Scope, Sought};
use crate::containers::ABORTED;
use crate::context::activation_id::{self, hex};
use crate::context::transaction::{HANDLER, LOST, RETRY, retried};

/// The annotations that name a follow-up. Its id derives from the key.
pub(crate) const RETRY_KEY: &str = "retry";
pub(crate) const ON_FAILURE_KEY: &str = "onFailure";
/// A node with so many pending activations begins no retry, and with twice as many calls no handler.
const MOST_PENDING: usize = 32_768;
const TOO_MANY: &str = "the node has too many pending activations";
/// A handler gets larger parameters and results as `null`.
const MOST_SHOWN_BYTES: usize = 256 << 10;
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Invoker {
    /// Makes the follow-up durable if the action asks for one, and names it in the record.
    pub(super) async fn accept_follow_up(
        &self,
        failed: &Arc<Activation>,
        record: &mut Arc<ActivationRecord>,
        is_indeterminate: bool,
    ) -> Option<Arc<Activation>> {
        super::check_function(&failed.entry).ok()?;
        let (transaction, retried) = retried(&failed.call.transaction_id);
        let mut pause_ms =
            failed.entry.retries().pause_ms(retried, is_indeterminate, activation_id::hash(failed.hex.as_bytes()));
        let handler = failed.entry.on_failure().filter(|_| !transaction.ends_with(HANDLER));
        let has_retries = retried < failed.entry.retries().most;
        // A retry would be in the way of what the tick has yielded to.
        pause_ms.take_if(|_| ended_with(record, YIELDED));
        let is_over = ended_with(record, CANCELLED) || ended_with(record, ABORTED);
        if !has_retries && handler.is_none() || is_over || !self.may_continue(failed.id).await {
            return None;
        }
        let is_lost = failed.call.transaction_id.ends_with(LOST);
        let earlier = if is_lost { lost_at(failed.id, self.context.id()) } else { failed.id };
        let [retry, on_failure] = [RETRY_KEY, ON_FAILURE_KEY].map(|key| (key, activation_id::following(earlier, key)));
        for (key, id) in [retry, on_failure] {
            if self.is_followed(failed, id).await {
                Arc::make_mut(record).annotations.add(key, hex(id));
                return None;
            }
        }
        if pause_ms.take_if(|_| !self.has_room(failed, MOST_PENDING)).is_some() {
            Arc::make_mut(record).annotations.add("retryError", TOO_MANY);
        }
        let (key, id) = if pause_ms.is_some() { retry } else { on_failure };
        let next = match pause_ms {
            Some(pause_ms) => {
                let call = Call {
                    name: failed.lasting_name(),
                    transaction_id: format!("{transaction}{RETRY}{}", retried + 1),
                    ..failed.call.clone()
                };
                let durability = Durability::default().of(Source::RetryOf(failed.clone()));
                let due_ms = self.context.wall_ms() + pause_ms;
                Ok(Activation::new(id, failed.entry.clone().into(), call, due_ms, durability, None))
            }
            None => self.call_of_handler(id, handler?, failed, record).await,
        };
        let accepted = async { self.owe(next?).await }.await;
        match &accepted {
            Ok(_) => Arc::make_mut(record).annotations.add(key, hex(id)),
            Err(why) => Arc::make_mut(record).annotations.add(&format!("{key}Error"), why),
        }
        accepted.ok()
    }

    /// Runs the follow-up after its backoff, with the revision that is the newest by then.
    pub(super) fn spawn_follow_up(self: &Arc<Self>, next: Arc<Activation>) {
        let invoker = self.clone();
        self.context.lifecycle().track(Box::pin(async move {
            let accepted = next.accepted();
            if !invoker.may_begin(&accepted, next.durability.source.is_stray(), false).await {
                return;
            }
            let newest = invoker.actions.registry().get_runnable(&accepted.namespace, &accepted.name);
            let Some(entry) = newest else { return invoker.record_failed(&accepted, UNKNOWN_ACTION, false).await };
            let durability = Durability::promised(0).of(next.durability.source.clone());
            let is_unadmitted = next.watch().is_some_and(|watch| watch.is_unadmitted) && next.admission().is_none();
            let ticket = match if is_unadmitted { invoker.ticket_for(&next.call).await } else { Ok(None) } {
                Ok(ticket) => ticket,
                Err(error) => return invoker.conclude_refused(&next, &error).await,
            };
            let next = Activation::new(
                next.id,
                entry.into(),
                next.call.clone(),
                invoker.context.wall_ms(),
                durability,
                ticket,
            );
            invoker.run_to_end(&next, invoker.ask(&next, true)).await.ok();
        }));
    }

    /// Waits until a follow-up or a recovered activation is due. On `false` it has a record, or is no longer this
    /// incarnation's.
    pub(super) async fn may_begin(
        self: &Arc<Self>,
        accepted: &AcceptedCall,
        is_stray: bool,
        may_have_run: bool,
    ) -> bool {
        if !self.back_off(accepted).await {
            return false;
        }
        let superseded = tokio::select! {
            biased;
            why = Box::pin(self.why_superseded(accepted, is_stray)) => why,
            () = self.context.lifecycle().stopped() => return false,
        };
        if !self.is_still_pending(accepted.id).await {
            return false;
        }
        let Some(superseded) = superseded else { return true };
        let why = superseded.message();
        match self.activation_to_record(accepted, 0).filter(|_| superseded == Superseded::Yielded) {
            Some(tick) => {
                let record = failure_record(accepted, why, may_have_run, self.context.wall_ms());
                self.conclude(&tick, record.into(), may_have_run).await;
            }
            None => self.record_failed(accepted, why, may_have_run).await,
        }
        false
    }

    /// Waits for a retry's time, or for a drain. Returns false if the node stops, which leaves the retry to its next start.
    async fn back_off(&self, accepted: &AcceptedCall) -> bool {
        let left_ms = accepted.accepted_ms.saturating_sub(self.context.wall_ms()).min(LONGEST_BACKOFF_MS);
        let until = Instant::now() + Duration::from_millis(left_ms);
        let mut told = None;
        while Instant::now() < until && accepted.transaction_id.contains(RETRY) {
            if self.journal.promises_no_more() || self.context.lifecycle().is_draining() {
                return !self.context.lifecycle().is_stopping();
            }
            let in_us = until.saturating_duration_since(Instant::now()).as_micros() as u64;
            if told.replace(in_us / FORECAST_US) != Some(in_us / FORECAST_US)
                && let Some(entry) = self.actions.registry().get_runnable(&accepted.namespace, &accepted.name)
            {
                self.context.step(Input::CallExpected {
                    spec: self.actions.catalog().spec(&entry),
                    in_us,
                    reason: VetoReason::Retry,
                });
            }
            tokio::select! {
                biased;
                () = self.context.lifecycle().drain_begun() => {}
                () = sleep_until(until.min(Instant::now() + LOOK_EVERY)) => {}
            }
        }
        true
    }

    /// Whether an earlier incarnation, or the lost primary, has accepted the follow-up already.
    async fn is_followed(&self, failed: &Activation, id: ActivationId) -> bool {
        if !matches!(failed.durability.source, Source::Recovery) {
            return false;
        }
        for namespace in [&failed.call.namespace, &failed.entry.namespace] {
            let here = self.records.find_record(Scope { namespace, all_nodes: false }, id).await;
            if !here.is_ok_and(|here| matches!(here.found, Sought::Unknown))
                || self.replication.entry(failed.id).is_some() && self.records.is_known_to_peers(namespace, id).await
            {
                return true;
            }
        }
        false
    }

    async fn call_of_handler(
        &self,
        id: ActivationId,
        name: &str,
        failed: &Arc<Activation>,
        record: &ActivationRecord,
    ) -> Result<Arc<Activation>, String> {
        let (Activation { entry, call, .. }, (transaction, retried)) =
            (&**failed, retried(&failed.call.transaction_id));
        let handler = self.actions.resolve(&entry.namespace, name).await.map_err(|error| error.to_string())?;
        super::check_function(&handler.action).map_err(|error| error.to_string())?;
        let params = Some(&call.params).filter(|params| params.len() <= MOST_SHOWN_BYTES);
        let mut news = ObjectWriter::with_capacity(256);
        news.member("action", &format!("/{}/{}", entry.namespace, entry.name));
        news.member("activationId", &failed.hex);
        news.member("attempts", &(retried + 1));
        news.member("status", &record.response.status);
        news.member("result", &record.response.result.as_ref().filter(|result| result.get().len() <= MOST_SHOWN_BYTES));
        news.member("params", &params.and_then(|params| serde_json::from_slice::<&RawValue>(params).ok()));
        let call = Call {
            namespace: entry.namespace.clone(),
            name: name.to_owned(),
            params: handler.with_inherited(news.finish()),
            transaction_id: [transaction, HANDLER].concat(),
            ..call.clone()
        };
        Ok(Activation::new(
            id,
            handler,
            call,
            self.context.wall_ms(),
            Durability::default().of(Source::HandlerOf(failed.clone())),
            None,
        ))
    }

    fn has_room(&self, activation: &Activation, most_pending: usize) -> bool {
        let held = || self.context.driver().look(|core| core.activations().journaled_of(&activation.call.namespace));
        Bound::beyond(most_pending as u64).admits(self.journal.pending() as u64 + 1, held)
    }

    async fn owe(&self, next: Arc<Activation>) -> Result<Arc<Activation>, String> {
        if !self.has_room(&next, 2 * MOST_PENDING) {
            return Err(TOO_MANY.to_owned());
        }
        self.journal.set_pending(next.id, true);
        self.keep_body(&next);
        if let Err(error) = self.journal_accept(next.accepted(), None).await {
            self.journal.set_pending(next.id, false);
            self.context.step(Input::BodyDropped { activation: next.id });
            return Err(error.to_string());
        }
        self.promised(&next);
        Ok(next)
    }
}

/// Of a run at a peer, only the result tells why it has ended.
/// A stored record has no code for these ends, so their messages are part of its format.
fn ended_with(record: &ActivationRecord, error: &str) -> bool {
    let expected = json!({ "error": error }).to_string();
    record.response.result.as_ref().is_some_and(|result| result.get() == expected)
}
