//! `…/exec`: runs a command in a container of a service, and gives it the caller's connection.

use embermesh_http::Response;
use embermesh_http::exec::{Command, PROTOCOL};

use super::error::{ApiError, bad_request};
use super::request::{Answer, Request};
use super::{Shared, members, mesh};
use crate::operate::OperatorError;
use crate::services::{Error, Exec, Target};

pub(super) async fn exec(front: Shared, mut request: Request) -> Answer {
    request.check_upgrade(PROTOCOL, "exec")?;
    let command: Command = mesh::body(&mut request).await?;
    let (namespace, query) = (request.namespace()?, request.query());
    let name = request.service()?;
    let (action, member) = members::resolve(&front, namespace, &name).await?;
    if action.service().is_none() || action.namespace != namespace {
        return Err(bad_request(format!("`{name}` is no service of this namespace, and only services run commands")));
    }
    let target = match (query.flag("fresh", false)?, query.text("container")?) {
        (true, Some(_)) => return Err(bad_request("give either `fresh` or `container`")),
        (true, None) => Target::Fresh,
        (false, None) => Target::Any,
        (false, Some(id)) => {
            Target::Container(id.parse().map_err(|_| bad_request(format!("`{id}` is no container's id")))?)
        }
    };
    let exec = Exec { command: Command { member, ..command }, key: request.caller()?.key_name(), target };
    let session = Box::pin(front.node.services.exec(&action, exec)).await.map_err(refusal)?;
    Ok(Response::upgrade(PROTOCOL, Box::new(|caller| Box::pin(session.attend(caller)))))
}

fn refusal(error: Error) -> ApiError {
    let why = match error {
        Error::Refused(error) => return error.into(),
        Error::NoContainer(_) => return OperatorError::NotFound(error.to_string()).into(),
        Error::NoStart => format!("{error}, and `embermesh exec --fresh` needs no server"),
        Error::NotRun(why) => format!("the command did not run: {why}"),
        Error::Failed(why) => format!("the command may have run: {why}"),
        _ => error.to_string(),
    };
    OperatorError::Unavailable(why).into()
}
