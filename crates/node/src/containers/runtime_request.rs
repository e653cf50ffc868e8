//! The bodies of `/init` and `/run`, which a node sends to the runtime in a container.

use std::collections::BTreeMap;

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use embermesh_engine::archives::Unpacked;
use embermesh_types::action::Kind;
use embermesh_types::json::{ObjectWriter, Template};
use embermesh_types::name;
use serde::{Serialize, Serializer};

use crate::actions::registry::entity::Action;

#[derive(Serialize)]
struct Init<'a> {
    name: &'a str,
    main: &'a str,
    binary: bool,
    code: Code<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unpacked: Option<Unpacked>,
    env: BTreeMap<&'a str, String>,
}

/// An action's code as a JSON string. Base64 is encoded while it is written, so that large code is not copied first.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Code<'a> {
    Text(&'a str),
    Base64(&'a [u8]),
}

impl Serialize for Code<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Text(text) => serializer.serialize_str(text),
            Self::Base64(bytes) => serializer.collect_str(&Base64Display::new(bytes, &BASE64_STANDARD)),
        }
    }
}

/// The body of `/init`. Source text is sent as it is, anything else as base64. A one-off container has an empty `main`.
pub(crate) fn init_body(
    action: &Action,
    is_one_off: bool,
    variables: &BTreeMap<String, String>,
    code: Option<&[u8]>,
    unpacked: Option<Unpacked>,
    api_key: Option<&str>,
    deadline_ms: u64,
) -> Bytes {
    let mut body = ObjectWriter::with_capacity(code.map_or(0, <[u8]>::len) / 3 * 4 + 4096);
    let is_source = matches!(action.kind, Kind::Python | Kind::NodeJs | Kind::Blackbox)
        && action.code().is_none_or(|code| !code.archive);
    let command = action.service().and_then(|service| Some(action.shell_line(service.run.as_deref()?)));
    let command = if is_one_off { Some("") } else { command.as_deref() };
    let main = command.unwrap_or(action.program().map_or("", |program| &program.main));
    let code = code.map_or(Code::Text(""), |code| match std::str::from_utf8(code) {
        Ok(text) if is_source => Code::Text(text),
        _ => Code::Base64(code),
    });
    let init = Init {
        name: name::split(&action.name).1,
        // OpenWhisk's images insist on a name.
        main: if main.is_empty() && action.kind == Kind::Blackbox { "main" } else { main },
        binary: matches!(code, Code::Base64(_)),
        code,
        unpacked,
        env: environment(action, variables, api_key, deadline_ms),
    };
    body.member("value", &init);
    body.finish()
}

pub(super) fn environment<'a>(
    action: &'a Action,
    variables: &'a BTreeMap<String, String>,
    api_key: Option<&str>,
    deadline_ms: u64,
) -> BTreeMap<&'a str, String> {
    let mut env = BTreeMap::from_iter(variables.iter().map(|(name, value)| (name.as_str(), value.clone())));
    env.extend([
        ("__OW_NAMESPACE", action.namespace.clone()),
        ("__OW_ACTION_NAME", format!("/{}/{}", action.namespace, action.name)),
        ("__OW_ACTION_VERSION", action.version.clone()),
        ("__OW_DEADLINE", deadline_ms.to_string()),
    ]);
    if let Some(key) = api_key {
        env.insert("__OW_API_KEY", key.to_owned());
    }
    env
}

/// The body of `/run`. The parameters go in as the bytes they are. `activation_id` is in hex digits.
pub(crate) fn run_body(
    action: &Action,
    params: &[u8],
    activation_id: &str,
    transaction_id: &str,
    traceparent: Option<&str>,
    api_key: Option<&str>,
    deadline_ms: u64,
) -> Bytes {
    let mut body = Vec::with_capacity(params.len() + 320);
    let mut json = Template(&mut body);
    json.text(r#"{"namespace":"#, &action.namespace)
        .text(r#","action_name":"#, &["/", &action.namespace, "/", &action.name].concat())
        .text(r#","action_version":"#, &action.version)
        .text(r#","activation_id":"#, activation_id)
        .text(r#","transaction_id":"#, transaction_id);
    if let Some(traceparent) = traceparent {
        json.text(r#","traceparent":"#, traceparent);
    }
    json.value(r#","deadline":""#, deadline_ms).literal("\"");
    if let Some(key) = api_key {
        json.text(r#","api_key":"#, key);
    }
    [br#","value":"#, params, b"}"].iter().for_each(|part| body.extend_from_slice(part));
    body.into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::actions::registry::tests::parsed;

    fn action(kind: &str) -> Arc<Action> {
        parsed(&json!({"kind": kind}))
    }

    #[test]
    fn an_image_is_told_the_name_of_the_usual_function() {
        for (kind, told) in [("blackbox", "main"), ("python:3", "")] {
            let body = init_body(&action(kind), false, &BTreeMap::new(), None, None, None, 1);
            assert_eq!(serde_json::from_slice::<Value>(&body).unwrap()["value"]["main"], told, "{kind}");
        }
    }

    #[test]
    fn a_run_gets_its_context_as_texts_and_only_the_members_that_it_has() {
        let sent = |trace, key| {
            serde_json::from_slice::<Value>(&run_body(&action("python:3"), b"{}", "0a", "\"\\\n", trace, key, 7))
                .unwrap()
        };
        let mut expected = json!({
            "namespace": "guest", "action_name": "/guest/a", "action_version": "0.0.1", "activation_id": "0a",
            "transaction_id": "\"\\\n", "deadline": "7", "value": {},
        });
        assert_eq!(sent(None, None), expected);
        (expected["traceparent"], expected["api_key"]) = (json!("t"), json!("k"));
        assert_eq!(sent(Some("t"), Some("k")), expected);
    }
}
