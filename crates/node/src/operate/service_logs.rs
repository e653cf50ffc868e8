//! Gathers from all nodes what a service has printed, and what became of its requests.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_core::{ActionId, NodeId};
use embermesh_proto::v1;
use embermesh_proto::v1::operate_request::Command;
use embermesh_types::mesh_api::{ServiceLine, ServiceLog};
use embermesh_types::requests::{RequestView, Requests};
use futures::stream::{self, StreamExt as _};

use super::remote::{CALL_TIMEOUT, CALLS_AT_ONCE, Member, run_at_peers};
use super::{Operations, OperatorError};
use crate::telemetry::request_log::Wanted;

impl Operations {
    /// `after` is the `next` of an earlier answer. It has a time for each node, because their clocks differ.
    pub(crate) async fn service_log(
        self: &Arc<Self>,
        service: &ActionId,
        after: &str,
    ) -> Result<ServiceLog, OperatorError> {
        let parse =
            |part: &str| part.rsplit_once(':').and_then(|(node, time)| Some((node.to_owned(), time.parse().ok()?)));
        let seen: Option<BTreeMap<String, u64>> = after.split_terminator(',').map(parse).collect();
        let mut seen = seen
            .ok_or_else(|| OperatorError::BadRequest("`after` must be the `next` of an earlier answer".to_owned()))?;
        let ask = |node: NodeId| {
            let command = Command::ServiceLog(v1::ServiceLogCommand {
                namespace: service.namespace().to_owned(),
                action: service.name().to_owned(),
                after_us: seen.get(node.as_str()).copied().unwrap_or(0),
            });
            async move {
                Ok((Member::find(self, node.as_str())?.run::<Vec<ServiceLine>>(command, CALL_TIMEOUT).await?, node))
            }
        };
        let peers = self.membership.peers().live().into_iter().map(|(id, _)| id);
        let nodes = Vec::from_iter(peers.chain([self.context.id().clone()]));
        let answers: Vec<Result<_, OperatorError>> =
            stream::iter(nodes).map(ask).buffered(CALLS_AT_ONCE).collect().await;
        let mut log = ServiceLog::default();
        for answer in answers {
            match answer {
                Ok((lines, node)) => {
                    seen.extend(lines.last().map(|line| (node.to_string(), line.time_us)));
                    log.lines.extend(lines);
                }
                Err(error) => log.errors.push(error.to_string()),
            }
        }
        log.lines.sort_by_key(|line| line.time_us);
        log.next = Vec::from_iter(seen.iter().map(|(node, time_us)| format!("{node}:{time_us}"))).join(",");
        Ok(log)
    }

    pub(crate) async fn requests(self: &Arc<Self>, command: v1::RequestsCommand) -> Requests {
        let mut all = Requests { requests: self.requests_here(command.clone()), errors: Vec::new() };
        let limit = command.limit as usize;
        for answer in run_at_peers::<Vec<RequestView>>(self, Command::Requests(command)).await {
            match answer {
                Ok(requests) => all.requests.extend(requests),
                Err(error) => all.errors.push(error.to_string()),
            }
        }
        all.requests.sort_by_key(|request| Reverse(request.time_us));
        all.requests.truncate(limit);
        all
    }

    pub(super) fn requests_here(&self, command: v1::RequestsCommand) -> Vec<RequestView> {
        let v1::RequestsCommand { namespace, action, id, only_failed, limit } = command;
        let wanted = Wanted { service: ActionId::new(&namespace, &action), id, only_failed, limit: limit as usize };
        self.context.telemetry().requests().list(self.context.id(), &wanted)
    }
}
