//! `/mesh/v1/namespaces`: what a user can do with calls that have not ended, and the logs and requests of services.

use embermesh_core::ActionId;
use embermesh_core::input::Calls;
use embermesh_proto::v1::RequestsCommand;
use embermesh_types::mesh_api::LogTail;
use embermesh_types::requests::MOST_LISTED;
use embermesh_types::stack::is_line_of;
use http::StatusCode;

use super::activations::activation_id;
use super::error::{ApiError, bad_request};
use super::request::{Answer, Request, json, json_large};
use super::{Shared, actions, members, mesh};
use crate::activations::records::{Gathered, Scope, Sought};

const USUALLY_LISTED: u32 = 30;

#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Cancel {
    activation: Option<String>,
    action: Option<String>,
}

pub(super) async fn cancel(front: Shared, mut request: Request) -> Answer {
    let (Cancel { activation, action }, namespace) = (mesh::body(&mut request).await?, request.namespace()?);
    let calls = match (activation, action) {
        (Some(id), None) => Calls::One(activation_id(&id)?),
        (None, Some(name)) => {
            let action = actions::resolve(&front, namespace, &name).await?.action;
            if !action.kind.has_containers() || action.namespace != namespace || action.name != name {
                return Err(bad_request(format!(
                    "`{name}` is a sequence or bound, and has no queue of its own: name the action that it calls"
                )));
            }
            Calls::Backlog(name)
        }
        _ => return Err(bad_request("give either `activation`, an id, or `action`, a name")),
    };
    let _turn = front.surveys.turn(request.grant()?).await?;
    json(StatusCode::OK, &front.node.operations.cancel(namespace, calls).await)
}

pub(super) async fn logs(front: Shared, request: Request) -> Answer {
    let (namespace, id) = (request.namespace()?, activation_id(request.path("id")?)?);
    let skip = request.query().number("skip", 0..=u32::MAX.into())?.unwrap_or(0);
    let Gathered { found, unanswered } =
        front.node.records.find_record(Scope { namespace, all_nodes: true }, id).await?;
    let tail = match found {
        Sought::Record(record) => {
            LogTail { logs: record.logs.get(skip as usize..).unwrap_or_default().to_vec(), ended: true, runs_at: None }
        }
        // If a node is silent, the lines come with the record.
        Sought::Unfinished { at } => front.node.operations.tail(&at, namespace, id, skip).await.unwrap_or_default(),
        Sought::Unknown => return Err(ApiError::NoActivation { id: id.to_string(), unanswered }),
    };
    let bytes = tail.logs.iter().map(String::len).sum();
    json_large(tail, bytes).await
}

pub(super) async fn service_log(front: Shared, request: Request) -> Answer {
    let (namespace, query) = (request.namespace()?, request.query());
    let name = request.service()?;
    let (action, member) = match members::resolve(&front, namespace, &name).await {
        Ok((action, member)) => (Ok(action), member),
        Err(error) => (Err(error), None),
    };
    if action.as_ref().is_ok_and(|action| action.service().is_none() || action.namespace != namespace) {
        let why = format!(
            "`{name}` is no service of this namespace: `embermesh activation poll {name}` shows a function's logs"
        );
        return Err(bad_request(why));
    }
    let service = ActionId::new(namespace, action.as_ref().map_or(&*name, |action| &*action.name));
    let after = query.text("after")?.unwrap_or_default();
    let _turn = front.surveys.turn(request.grant()?).await?;
    let mut log = front.node.operations.service_log(&service, &after).await?;
    log.lines.retain(|line| member.as_ref().is_none_or(|member| is_line_of(member, &line.text)));
    // A service in its first trial has lines, but is no action yet.
    if log.next.is_empty() {
        action?;
    }
    let bytes = log.lines.iter().map(|line| line.text.len()).sum();
    json_large(log, bytes).await
}

pub(super) async fn requests(front: Shared, request: Request) -> Answer {
    let (namespace, query) = (request.namespace()?, request.query());
    let name = request.service()?;
    let action = actions::resolve(&front, namespace, &name).await?.action;
    if action.service().is_none() || action.namespace != namespace {
        let why = format!(
            "`{name}` is no service of this namespace: `embermesh activation list {name}` shows a function's calls"
        );
        return Err(bad_request(why));
    }
    let command = RequestsCommand {
        namespace: action.namespace.clone(),
        action: action.name.clone(),
        id: query.text("id")?.unwrap_or_default().to_string(),
        only_failed: query.flag("failed", false)?,
        limit: query.number("limit", 1..=MOST_LISTED.into())?.map_or(USUALLY_LISTED, |limit| limit as u32),
    };
    let _turn = front.surveys.turn(request.grant()?).await?;
    json(StatusCode::OK, &front.node.operations.requests(command).await)
}
