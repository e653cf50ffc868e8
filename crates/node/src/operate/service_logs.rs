//! Gathers what a service has printed from all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_core::{ActionId, NodeId};
use embermesh_proto::v1;
use embermesh_proto::v1::operate_request::Command;
use embermesh_types::mesh_api::{ServiceLine, ServiceLog};
use futures::stream::{self, StreamExt as _};

use super::remote::{CALL_TIMEOUT, CALLS_AT_ONCE, Member};
use super::{Operations, OperatorError};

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
        let answers: Vec<_> = stream::iter(nodes).map(ask).buffered(CALLS_AT_ONCE).collect().await;
        let mut log = ServiceLog::default();
        for answer in answers {
            match answer {
                Ok((lines, node)) => {
                    seen.extend(lines.last().map(|line| (node.to_string(), line.time_us)));
                    log.lines.extend(lines);
                }
                // A node that does not know the command runs no services.
                Err(OperatorError::Conflict(_)) => {}
                Err(error) => log.errors.push(error.to_string()),
            }
        }
        log.lines.sort_by_key(|line| line.time_us);
        log.next = Vec::from_iter(seen.iter().map(|(node, time_us)| format!("{node}:{time_us}"))).join(",");
        Ok(log)
    }
}
