//! Queries this node's local activation records, for its own clients and for peers.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;

use embermesh_core::copies::counts_record;
use embermesh_core::{ActionId, ActivationId};
use embermesh_store::{ActivationFilter, ActivationRecord, ActivationSummary, StoreError, Unfinished, UnfinishedState};
use serde::{Deserialize, Serialize};

use super::{RECORD_PATIENCE, Records};
use crate::context::activation_id::{made_between, made_ms};

/// A query for records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// One complete record.
    Record(ActivationId),
    /// A page of summaries. With `unfinished`, it includes activations that have not ended.
    Page {
        filter: ActivationFilter,
        unfinished: bool,
    },
    Count(ActivationFilter),
    /// Whether a container runs the tick for a peer.
    RunningTick(ActivationId),
}

/// The answer. Peers send it as JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Found {
    Record(Arc<ActivationRecord>),
    /// No record exists yet, because the activation is waiting or running.
    Unfinished,
    Unknown,
    Page(Vec<ActivationSummary>),
    Count(u64),
}

impl Records {
    /// Answers a query from local state. A mesh-wide query runs this on each node.
    pub(crate) async fn records_here(&self, namespace: &str, wanted: Wanted) -> Result<Found, StoreError> {
        Ok(match wanted {
            Wanted::Record(id) => {
                // Check this first: an activation that ends in between then has its record in the store.
                let is_pending = self.context.driver().look(|core| core.activations().owes_record(id));
                match self.get(namespace, &id.to_string()).await? {
                    Some(record) => Found::Record(record),
                    None if is_pending => Found::Unfinished,
                    None => Found::Unknown,
                }
            }
            Wanted::Page { filter, unfinished: false } => Found::Page(self.summaries(namespace, filter).await?),
            Wanted::Page { filter, unfinished: true } => {
                let reaching = filter.skip.saturating_add(filter.limit);
                let (skip, limit) = (filter.skip, filter.limit);
                let filter = ActivationFilter { skip: 0, limit: reaching, ..filter };
                let unfinished = self.unfinished(namespace, &filter);
                let mut lines = self.summaries(namespace, filter).await?;
                let ended: HashSet<_> = lines.iter().map(|line| line.activation_id.clone()).collect();
                lines.extend(unfinished.into_iter().filter(|line| !ended.contains(&line.activation_id)));
                lines.sort_by_key(|line| Reverse(line.start_ms));
                Found::Page(lines.into_iter().skip(skip).take(limit).collect())
            }
            Wanted::RunningTick(tick) if self.leases.runs_tick(tick) => Found::Unfinished,
            Wanted::RunningTick(_) => Found::Unknown,
            Wanted::Count(filter) => Found::Count(self.share_of_count(namespace, filter).await?),
        })
    }

    /// Counts the records that no live peer counts.
    async fn share_of_count(&self, namespace: &str, filter: ActivationFilter) -> Result<u64, StoreError> {
        self.writer.awaiting_logs().all_settled(RECORD_PATIENCE).await;
        let live = self.membership.peers().folders(|peer| peer.live).into_values().collect();
        let (namespace, own) = (namespace.to_owned(), self.context.identity().folder());
        self.reading(move |writer| {
            writer.count_chosen(&namespace, &filter, &|folders| counts_record(own, folders, &live))
        })
        .await
    }

    /// This node's unfinished activations, newest first.
    fn unfinished(&self, namespace: &str, filter: &ActivationFilter) -> Vec<ActivationSummary> {
        let ids = made_between(filter.since_ms.unwrap_or(0), filter.upto_ms.unwrap_or(u64::MAX));
        let wanted = |action: &ActionId| {
            !filter.failed
                && action.namespace() == namespace
                && filter.name.as_ref().is_none_or(|name| name == action.name())
        };
        let now_ms = self.context.driver().clock.wall_ms();
        let views = self.context.driver().look(|core| core.activations().unfinished(ids, filter.limit, wanted));
        let line = |view: embermesh_core::node::UnfinishedView| {
            let (namespace, name) = (view.action.namespace().to_owned(), view.action.name().to_owned());
            let state = if view.runs_at.is_some() { UnfinishedState::Running } else { UnfinishedState::Waiting };
            let node = view.runs_at.as_ref().unwrap_or(self.context.identity().id()).to_string();
            let start_ms = made_ms(view.id);
            ActivationSummary {
                activation_id: view.id.to_string(),
                version: self
                    .catalog
                    .registry()
                    .get_any(&namespace, &name)
                    .map_or_else(String::new, |a| a.version.clone()),
                namespace,
                name,
                cause: None,
                subject: String::new(),
                start_ms,
                end_ms: None,
                duration_ms: None,
                publish: false,
                annotations: Vec::new(),
                status_code: None,
                unfinished: Some(Unfinished { state, node, age: now_ms.saturating_sub(start_ms) }),
            }
        };
        views.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::activations::records::tests::record;

    #[test]
    fn a_record_passes_between_nodes_with_its_results_very_bytes() {
        let text = "{ \"b\":1.50,  \"a\": [ ] }";
        let mut whole = record("guest", "hello", 255, 1_000);
        whole.response.result = Some(serde_json::from_str(text).unwrap());
        let json = serde_json::to_vec(&Found::Record(Arc::new(whole.clone()))).unwrap();
        let Found::Record(back) = serde_json::from_slice(&json).unwrap() else { panic!("another answer") };
        assert_eq!(serde_json::to_value(&*back).unwrap(), serde_json::to_value(&whole).unwrap());
        assert_eq!(back.response.result.as_ref().unwrap().get(), text);
    }

    #[test]
    fn answers_are_written_as_the_contract_between_peers_has_them() {
        let json = |found: &Found| serde_json::to_string(found).unwrap();
        assert_eq!(json(&Found::Unfinished), r#""unfinished""#);
        assert_eq!(json(&Found::Unknown), r#""unknown""#);
        assert_eq!(json(&Found::Count(7)), r#"{"count":7}"#);
        assert_eq!(json(&Found::Page(Vec::new())), r#"{"page":[]}"#);
        assert!(json(&Found::Record(Arc::new(record("guest", "a", 1, 1)))).starts_with(r#"{"record":{"activationId""#));
    }
}
