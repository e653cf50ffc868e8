//! `POST …/actions/{name}`: the hot path of invocations. Parameters and results pass through as raw bytes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_host::blocking::aside_if_large;
use embermesh_http::Response;
use embermesh_store::{ActivationRecord, ActivationStatus};
use embermesh_types::action::Kind;
use embermesh_types::name::{self, EntityName, SYSTEM};
use http::StatusCode;
use serde::Serialize;
use serde_json::value::RawValue;

use super::body::{self, Intake};
use super::error::ApiError;
use super::request::{Answer, JSON, Request, json, with_body};
use super::room::Booking;
use super::sharing::Sight;
use super::{Shared, actions, activations};
use crate::actions::registry::entity::Action;
use crate::invoke::invocation::{Call, InvokeError, Invoked, Wait};
use crate::tenants::Ticket;

pub(super) const ACTIVATION_ID: &str = "x-openwhisk-activation-id";
/// The maximum and default wait of a blocking invocation.
pub(super) const MAX_WAIT_MS: u64 = 60_000;
/// A larger body is refused unread, at the price of its connection.
const READ_FIRST_BYTES: u64 = 64 << 10;
const PARAMETERS: &str = "the parameters";
const ADVICE: &str = "that is `limits.payload_max` with room for base64; raise it, or pass large data by reference";

pub(super) async fn invoke(front: Shared, mut request: Request) -> Answer {
    let query = request.query();
    let blocking = query.flag("blocking", false)?;
    let only_result = query.flag("result", false)?;
    let wait_ms = query.milliseconds("timeout", 1..=MAX_WAIT_MS)?.unwrap_or(MAX_WAIT_MS);

    let (namespace, name) = call_names(&front, &request)?;
    let intake = Intake::new(PARAMETERS, front.node.context.limits().json_bytes() as u64, ADVICE);
    let (ticket, mut booking) = match may_be_refused_unread(&front, &request) {
        true => Box::pin(admit_unread(&front, &namespace, &name, request.announced_bytes(), intake.max_bytes)).await?,
        false => (None, Booking::Open(&front.state.rooms, &namespace)),
    };
    let params = request.read_into(&intake, &mut booking).await?;
    let room = booking.into_room(params.len());
    let call = Call {
        namespace,
        name,
        params: aside_if_large(params.len(), || parameters(params))?,
        transaction_id: request.transaction().to_owned(),
        trace: request.trace(),
        subject: request.grant()?.namespace.clone(),
    };
    let wait = if blocking { Wait::For(Duration::from_millis(wait_ms)) } else { Wait::No };
    let (owner, name) = name::called(&call.namespace, &call.name);
    let elsewhere = (name.len() < call.name.len()).then(|| call.namespace.clone());
    let target = actions::resolve(&front, owner, name).await?;
    match front.node.invoker.run_call(target, call, wait, room, ticket).await? {
        Invoked::Ended(mut record) => {
            if !only_result && record.name.contains('/') {
                activations::strip_package(&mut Arc::make_mut(&mut record).name);
            }
            Ok(aside_if_large(record.response.result_bytes(), || ended(&record, only_result)))
        }
        Invoked::Accepted { activation_id } => accepted(&activation_id, elsewhere.as_deref()),
    }
}

/// The namespace whose call it is, and the name in that call. A call of a shared or built-in action is the caller's.
fn call_names(front: &Shared, request: &Request) -> Result<(String, String), ApiError> {
    let (own, namespace, name) = (&request.grant()?.namespace, request.namespace()?, request.entity_name()?);
    // An encoded slash must not lead into another namespace.
    if let [b'/', ..] = name.as_bytes() {
        return Err(InvokeError::NotFound { namespace: namespace.to_owned(), name }.into());
    }
    let is_built_in = || {
        namespace == SYSTEM
            && front
                .node
                .actions
                .registry()
                .get_as::<Action>(SYSTEM, &name)
                .is_ok_and(|entry| entry.kind == Kind::System)
    };
    if namespace != own && (Sight::of(front, request, namespace, &name)? == Sight::Outside || is_built_in()) {
        return Ok((own.clone(), EntityName::new(namespace, &name).called_by(own)));
    }
    Ok((namespace.to_owned(), name))
}

pub(super) fn may_be_refused_unread(front: &Shared, request: &Request) -> bool {
    front.node.actions.tenants().has_any() && request.announced_bytes().is_none_or(|bytes| bytes >= READ_FIRST_BYTES)
}

/// Admits a call by the announced size of its body, and says how that body gets room.
pub(super) async fn admit_unread<'f>(
    front: &'f Shared,
    namespace: &'f str,
    name: &str,
    bytes: Option<u64>,
    max_bytes: u64,
) -> Result<(Option<Ticket>, Booking<'f>), ApiError> {
    let open = Booking::Open(&front.state.rooms, namespace);
    Ok(match (front.node.actions.tenants().get(namespace), bytes) {
        (Some(tenant), Some(bytes)) if bytes <= max_bytes => {
            (Some(front.node.invoker.admit(tenant, name, bytes).await?), open)
        }
        (Some(tenant), None) => {
            (None, tenant.body_turns().map_or(open, |turns| Booking::InTurn(&front.state.rooms, namespace, turns)))
        }
        _ => (None, open),
    })
}

/// No body means no parameters.
pub(super) fn parameters(body: Bytes) -> Result<Bytes, ApiError> {
    if body.trim_ascii_start().is_empty() {
        return Ok(Bytes::from_static(b"{}"));
    }
    body::check_object(PARAMETERS, &body)?;
    Ok(body)
}

fn ended(record: &ActivationRecord, only_result: bool) -> Response {
    let status = match record.response.status {
        ActivationStatus::Success => StatusCode::OK,
        ActivationStatus::ApplicationError | ActivationStatus::DeveloperError => StatusCode::BAD_GATEWAY,
        ActivationStatus::InternalError => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let body = if only_result {
        record.response.result.as_deref().map_or("{}", RawValue::get).into()
    } else {
        record.to_json()
    };
    of_activation(with_body(status, JSON, body), &record.activation_id)
}

/// `namespace` has the record, if that of the path does not.
pub(super) fn accepted(activation_id: &str, namespace: Option<&str>) -> Answer {
    #[derive(Serialize)]
    struct Accepted<'a> {
        #[serde(rename = "activationId")]
        activation_id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        namespace: Option<&'a str>,
    }
    Ok(of_activation(json(StatusCode::ACCEPTED, &Accepted { activation_id, namespace })?, activation_id))
}

pub(super) fn of_activation(mut response: Response, id: &str) -> Response {
    response.headers.append(ACTIVATION_ID, id);
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::activations::records::tests::record;
    use crate::api::router::tests::text_of;
    use embermesh_store::ActivationResponse;

    fn shown(response: Response) -> (u16, String, String) {
        (response.status.as_u16(), response.headers.text(ACTIVATION_ID).unwrap().to_owned(), text_of(&response))
    }

    #[test]
    fn the_status_tells_how_the_activation_ended() {
        for (status, code) in [
            (ActivationStatus::Success, 200),
            (ActivationStatus::ApplicationError, 502),
            (ActivationStatus::DeveloperError, 502),
            (ActivationStatus::InternalError, 500),
        ] {
            let mut record = record("guest", "hello", 255, 1_000);
            record.response = ActivationResponse::new(status, record.response.result);
            let (answered, id, body) = shown(ended(&record, false));
            assert_eq!((answered, id.as_str()), (code, record.activation_id.as_str()));
            let back: ActivationRecord = serde_json::from_str(&body).unwrap();
            assert_eq!(back.response.status, status);
            assert_eq!(shown(ended(&record, true)), (code, id, "{\"n\":255}".to_owned()));
        }
    }

    #[test]
    fn a_result_keeps_its_very_bytes_and_none_is_an_empty_object() {
        let mut record = record("guest", "hello", 1, 1_000);
        let text = "{ \"b\":1.50,  \"a\": [ ] }";
        record.response = ActivationResponse::new(ActivationStatus::Success, Some(serde_json::from_str(text).unwrap()));
        assert_eq!(shown(ended(&record, true)).2, text);
        assert!(shown(ended(&record, false)).2.contains(text));
        record.response = ActivationResponse::new(ActivationStatus::InternalError, None);
        assert_eq!(shown(ended(&record, true)).2, "{}");
    }

    #[test]
    fn an_accepted_call_answers_202_and_where_to_look() {
        let id = "0".repeat(32);
        let (status, header, body) = shown(accepted(&id, None).unwrap());
        assert_eq!((status, header, body), (202, id.clone(), format!("{{\"activationId\":\"{id}\"}}")));
    }

    #[test]
    fn parameters_pass_as_they_came_and_none_are_an_empty_object() {
        let body = Bytes::from_static(b" {\"a\": 1.50} ");
        assert_eq!(parameters(body.clone()).unwrap().as_ptr(), body.as_ptr());
        assert_eq!(parameters(Bytes::new()).unwrap(), "{}");
        assert!(parameters(Bytes::from_static(b"[1]")).unwrap_err().to_string().contains("a JSON object"));
    }
}
