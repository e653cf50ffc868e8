//! Calls in hand: cancels them, and reads their logs while they run, at whichever node that is.

use std::sync::Arc;

use embermesh_core::input::Calls;
use embermesh_core::{ActivationId, Input, NodeId, Output};
use embermesh_proto::v1;
use embermesh_proto::v1::operate_request::Command;
use embermesh_types::mesh_api::{Cancelled, LogTail};

use super::remote::{CALL_TIMEOUT, Member, run_at_peers};
use super::{Operations, OperatorError};
use crate::actions::registry::entity::Action;

impl Operations {
    /// Asks every node, because one may have taken a call that another runs.
    pub(crate) async fn cancel(self: &Arc<Self>, namespace: &str, calls: Calls) -> Cancelled {
        let (activation_id, action) = match &calls {
            Calls::One(id) => (id.0.to_be_bytes().to_vec(), String::new()),
            Calls::Backlog(action) => (Vec::new(), action.clone()),
        };
        let command = Command::Cancel(v1::CancelCommand { namespace: namespace.to_owned(), activation_id, action });
        let mut sum = self.cancel_here(namespace, calls);
        for answer in run_at_peers::<Cancelled>(self, command).await {
            match answer {
                Ok(more) => {
                    sum.waiting += more.waiting;
                    sum.running += more.running;
                }
                Err(error) => sum.errors.push(error.to_string()),
            }
        }
        let dead = self.membership.peers().all().into_iter().filter(|(_, peer)| !peer.live && !peer.left);
        sum.errors.extend(
            dead.map(|(id, _)| format!("node {id} is dead or cut off, and keeps the calls that it has accepted")),
        );
        sum
    }

    pub(super) fn cancel_here(&self, namespace: &str, calls: Calls) -> Cancelled {
        let input = Input::AbortRequested { namespace: namespace.into(), calls };
        let answer = self.context.driver().step_and_pick(input, |output| match output {
            Output::Aborted { waiting, awaited, runs } => Some((*waiting, awaited.clone(), runs.clone())),
            _ => None,
        });
        let (waiting, awaited, runs) = answer.unwrap_or_default();
        // A sequence keeps its body too, and is never submitted.
        let entries =
            awaited.iter().filter_map(|action| self.actions.registry().get_as::<Action>(namespace, action.name()).ok());
        let waiting = waiting + entries.filter(|entry| entry.kind.has_containers()).count() as u64;
        for (container, run) in &runs {
            if let Some(local) = self.containers.get(*container) {
                local.aborted.send_modify(|runs| runs.push(*run));
            }
        }
        Cancelled { waiting, running: runs.len() as u64, errors: Vec::new() }
    }

    /// The lines so far of an activation that `origin` has taken.
    pub(crate) async fn tail(
        self: &Arc<Self>,
        origin: &NodeId,
        namespace: &str,
        id: ActivationId,
        skip: u64,
    ) -> Result<LogTail, OperatorError> {
        let command = Command::Tail(v1::TailCommand {
            namespace: namespace.to_owned(),
            activation_id: id.0.to_be_bytes().to_vec(),
            skip,
        });
        let tail: LogTail = Member::find(self, origin.as_str())?.run(command.clone(), CALL_TIMEOUT).await?;
        match &tail.runs_at {
            Some(owner) if owner != origin.as_str() => Member::find(self, owner)?.run(command, CALL_TIMEOUT).await,
            _ => Ok(tail),
        }
    }

    pub(super) fn tail_here(&self, namespace: &str, id: ActivationId, skip: usize) -> LogTail {
        let runs_at = self.context.driver().look(|core| match core.inventory().runs_of(namespace, id).next() {
            Some(_) => Some(core.id().clone()),
            None => core.activations().unfinished(id..=id, 1, |action| action.namespace() == namespace).pop()?.runs_at,
        });
        let logs = runs_at.as_ref().map(|_| self.containers.logbook().peek(&id.to_string(), skip)).unwrap_or_default();
        LogTail { logs, ended: false, runs_at: runs_at.map(|node| node.to_string()) }
    }
}
