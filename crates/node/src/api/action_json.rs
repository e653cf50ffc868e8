//! An action as OpenWhisk's clients write and read it.

use std::borrow::Cow;
use std::ops::Not;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use embermesh_types::action::{Further, KeyValue, Kind, Limits, UnknownKind};
use embermesh_types::annotations::PROVIDE_API_KEY;
use embermesh_types::bundle::BundleRef;
use embermesh_types::image;
use embermesh_types::json::Json;
use embermesh_types::name::{self, EntityName};
use embermesh_types::overview::Price;
use embermesh_types::service::Service;
use serde::{Deserialize, Serialize};

use super::error::ApiError;
use super::{body, entities};

use crate::actions::registry::{ActionChange, LimitsChange, Metadata, entity};
use crate::containers::runtime_request::Code;

/// The annotation that names the kind. The server derives it and ignores a client's value.
const EXEC: &str = "exec";
/// The parameter in which OpenWhisk shows the components of a sequence.
const COMPONENTS: &str = "_actions";
/// Longest part of an unknown kind to show.
const MAX_KIND_CHARS: usize = 100;

/// Parses the body of a PUT. Decoding large code blocks the thread.
pub(super) fn parse(body: &[u8], own_namespace: &str) -> Result<(ActionChange, Option<Bytes>), ApiError> {
    let request: Request<'_> = if body.is_empty() { Request::default() } else { body::parse("the action", body)? };
    let exec = request.exec.unwrap_or_default();
    let limits = request.limits.unwrap_or_default();
    let kind = exec.kind.as_deref().map(kind).transpose()?;
    exec.check_bundles().map_err(|why| ApiError::BadJson { what: "the action", why: why.to_owned() })?;
    // The size comes from the manifest, whatever the client says.
    let named = |hash| BundleRef { hash, bytes: 0 };
    let change = ActionChange {
        kind,
        bundle: exec.bundle.map(named),
        image_bundle: exec.image_bundle.map(named).zip(exec.image_id),
        image_arch: exec.image_arch,
        image: exec.image,
        service: exec.service,
        main: exec.main,
        borrows: request.borrows.then_some(true),
        limits: LimitsChange {
            memory: limits.memory,
            timeout: limits.timeout,
            concurrency: limits.concurrency,
            logs: limits.logs,
        },
        further_limits: limits.further,
        metadata: Metadata {
            parameters: request.parameters.map(entities::compact),
            annotations: request.annotations.map(|sent| entities::user_annotations(sent, EXEC)),
            publish: request.publish,
            version: request.version.filter(|version| !version.is_empty()),
            key: None,
        },
        components: exec
            .components
            .map(|names| names.iter().map(|name| EntityName::parse(name, own_namespace)).collect()),

        drop_annotations: request.del_annotations.unwrap_or_default(),
        ..ActionChange::default()
    };
    // Built-in actions ship with the node, and sequences have no code.
    let code = exec.code.filter(|_| change.bundle.is_none() && !matches!(kind, Some(Kind::Builtin | Kind::Sequence)));
    let code = code.map(|code| decoded(code, exec.binary)).transpose()?;
    Ok((change, code))
}

/// The action, with its code if there is some to show.
pub fn whole<'a>(entry: &'a entity::Action, code: Option<&'a [u8]>) -> Action<'a> {
    let code = code.map(|code| match std::str::from_utf8(code) {
        Ok(text) if !text.contains('\0') => Code::Text(text),
        _ => Code::Base64(code),
    });
    let binary = match code {
        Some(code) => matches!(code, Code::Base64(_)),
        // Infer this without loading the code: source is text, while archives and executables are binary.
        None => entry.code().is_some_and(|code| code.archive) || matches!(entry.kind, Kind::Native | Kind::ActionLoop),
    };
    let components: Vec<String> = entry.components().iter().map(ToString::to_string).collect();
    let parameters = match entry.kind {
        Kind::Sequence => vec![KeyValue::new(COMPONENTS, Json::of(&components))].into(),
        _ => Cow::from(&*entry.parameters),
    };
    let (image, main) = entry.program().map_or((None, ""), |program| (program.image.as_deref(), &program.main));
    let bundle = entry.program().and_then(|program| Some(program.bundle.as_ref()?.hash.as_str()));
    let exec = Exec {
        kind: entry.kind,
        image,
        code,
        bundle,
        image_bundle: entry.program().and_then(|program| Some(program.image_bundle.as_ref()?.hash.as_str())),
        image_id: entry.program().and_then(|program| program.image_id.as_deref()),
        image_arch: entry.program().and_then(|program| program.image_arch.as_deref()),
        bundle_bytes: entry.has_bundle().then(|| entry.bundle_bytes()),
        binary: binary || bundle.is_some(),
        main,
        components,
        service: entry.service().map(AsRef::as_ref),
    };
    Action { exec: Some(exec), parameters: Some(parameters), ..summary(entry) }
}

/// The action as a list entry. OpenWhisk's clients expect the package as part of the namespace.
pub fn summary(entry: &entity::Action) -> Action<'_> {
    let (package, name) = name::split(&entry.name);
    Action {
        namespace: package
            .map_or(Cow::from(&entry.namespace), |package| format!("{}/{package}", entry.namespace).into()),
        name,
        version: &entry.version,
        publish: entry.publish,
        borrows: entry.borrows,
        exec: None,
        limits: &entry.limits,
        parameters: None,
        annotations: annotations(entry),
        updated: entry.updated_ms,
        warnings: Vec::new(),
        price: None,
        urls: Vec::new(),
    }
}

#[derive(Debug, Serialize)]
pub struct Action<'a> {
    namespace: Cow<'a, str>,
    name: &'a str,
    version: &'a str,
    publish: bool,
    #[serde(skip_serializing_if = "Not::not")]
    borrows: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    exec: Option<Exec<'a>>,
    limits: &'a Limits,
    #[serde(skip_serializing_if = "Option::is_none")]
    parameters: Option<Cow<'a, [KeyValue]>>,
    annotations: Vec<Annotation<'a>>,
    /// Unix time, milliseconds.
    updated: u64,
    /// After a change: what the mesh can't do for the action.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) warnings: Vec<String>,
    /// Only with `price=true`, so that the same revision always reads the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) price: Option<Price>,
    /// Where this node serves a service. Only with `urls=true`, for the same reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) urls: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Exec<'a> {
    kind: Kind,
    #[serde(skip_serializing_if = "Option::is_none")]
    image: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<Code<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bundle: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    image_bundle: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    image_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    image_arch: Option<&'a str>,
    /// Of all its bundles together.
    #[serde(skip_serializing_if = "Option::is_none")]
    bundle_bytes: Option<u64>,
    /// Whether the code is base64.
    binary: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    main: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    components: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<&'a Service>,
}

#[derive(Debug, Serialize)]
struct Annotation<'a> {
    key: &'a str,
    value: Cow<'a, Json>,
}

/// The body of a PUT. Other fields, such as `name` and `updated`, are ignored: clients send back the fields that they
/// received, and newer clients add more.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Request<'a> {
    #[serde(borrow)]
    exec: Option<AskedExec<'a>>,
    limits: Option<AskedLimits>,
    parameters: Option<Vec<KeyValue>>,
    annotations: Option<Vec<KeyValue>>,
    #[serde(rename = "delAnnotations")]
    del_annotations: Option<Vec<String>>,
    publish: Option<bool>,
    borrows: bool,
    version: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct AskedExec<'a> {
    kind: Option<String>,
    image: Option<String>,
    #[serde(borrow)]
    code: Option<SentCode<'a>>,
    bundle: Option<String>,
    image_bundle: Option<String>,
    image_id: Option<String>,
    image_arch: Option<String>,
    binary: Option<bool>,
    main: Option<String>,
    components: Option<Vec<String>>,
    service: Option<Service>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct AskedLimits {
    memory: Option<u64>,
    timeout: Option<u64>,
    concurrency: Option<u32>,
    logs: Option<u64>,
    #[serde(flatten)]
    further: Further,
}

/// Base64 has no escapes, so a large archive is borrowed from the body instead of copied.
#[derive(Debug, Deserialize)]
struct SentCode<'a>(#[serde(borrow)] Cow<'a, str>);

impl AskedExec<'_> {
    fn check_bundles(&self) -> Result<(), &'static str> {
        if self.bundle.is_some() && self.code.as_ref().is_some_and(|code| !code.0.is_empty()) {
            return Err("it has both exec.code and exec.bundle: leave one out");
        }

        if !self.image_arch.as_deref().is_none_or(image::is_arch) {
            return Err("exec.image_arch is no processor: write e.g. x86_64 or aarch64");
        }
        match (&self.image, &self.image_bundle, &self.image_id) {
            (_, None, None) | (Some(_), Some(_), Some(_)) => Ok(()),
            _ => Err("an uploaded image needs all of exec.image, exec.image_bundle and exec.image_id"),
        }
    }
}

fn kind(text: &str) -> Result<Kind, UnknownKind> {
    text.parse().map_err(|_| UnknownKind(text.chars().take(MAX_KIND_CHARS).collect()))
}

/// Decodes the code. Without `binary`, code that is valid base64 is treated as base64, as in OpenWhisk.
fn decoded(SentCode(code): SentCode<'_>, binary: Option<bool>) -> Result<Bytes, ApiError> {
    match binary {
        Some(true) => {
            BASE64_STANDARD.decode(code.trim()).map(Bytes::from).map_err(|source| ApiError::NotBase64 { source })
        }
        Some(false) => Ok(code.into_owned().into()),
        None => Ok(BASE64_STANDARD.decode(code.trim()).map_or_else(|_| Bytes::from(code.into_owned()), Bytes::from)),
    }
}

fn annotations(entry: &entity::Action) -> Vec<Annotation<'_>> {
    use std::borrow::Cow::{Borrowed, Owned};
    let set = entry.annotations.iter().filter(|annotation| annotation.key != EXEC);
    let mut all: Vec<_> = set.map(|a| Annotation { key: &a.key, value: Borrowed(&a.value) }).collect();
    if entry.kind.has_containers() && !all.iter().any(|annotation| annotation.key == PROVIDE_API_KEY) {
        all.push(Annotation { key: PROVIDE_API_KEY, value: Owned(Json::of(&false)) });
    }
    all.push(Annotation { key: EXEC, value: Owned(Json::of(entry.kind.as_str())) });
    all
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use http::StatusCode;
    use serde_json::{Value, json};

    use super::*;

    fn entry(kind: Kind) -> entity::Action {
        let fields = json!({
            "name": "hello", "version": "0.0.2", "kind": kind, "code_hash": "a".repeat(64), "code_bytes": 3,
            "limits": Limits { concurrency: 4, ..Limits::default() }, "updated_ms": 1_735_689_600_000_u64,
            "parameters": [{"key": "greeting", "value": "hi"}], "annotations": [{"key": "idempotent", "value": true}],
            "main": if kind == Kind::Native { "other" } else { "" },
        });
        std::sync::Arc::unwrap_or_clone(crate::actions::registry::tests::parsed(&fields))
    }

    fn parse(body: &[u8]) -> Result<(ActionChange, Option<Bytes>), ApiError> {
        super::parse(body, "guest")
    }

    fn parsed(body: &Value) -> (ActionChange, Option<Bytes>) {
        parse(&serde_json::to_vec(body).unwrap()).unwrap()
    }

    #[test]
    fn an_action_has_openwhisks_fields_and_a_summary_neither_code_nor_parameters() {
        let entry = entry(Kind::Python);
        let shown = serde_json::to_value(whole(&entry, Some(b"def main(a): return a"))).unwrap();
        let annotations = json!([
            {"key": "idempotent", "value": true}, {"key": "provide-api-key", "value": false},
            {"key": "exec", "value": "python:3"},
        ]);
        let limits = json!({"memory": 256, "timeout": 60_000, "concurrency": 4, "logs": 10});
        assert_eq!(
            shown,
            json!({
                "namespace": "guest", "name": "hello", "version": "0.0.2", "publish": false,
                "exec": {"kind": "python:3", "code": "def main(a): return a", "binary": false},
                "limits": limits, "parameters": [{"key": "greeting", "value": "hi"}],
                "annotations": annotations, "updated": 1_735_689_600_000_u64,
            })
        );
        assert_eq!(
            serde_json::to_value(summary(&entry)).unwrap(),
            json!({
                "namespace": "guest", "name": "hello", "version": "0.0.2", "publish": false,
                "limits": limits, "annotations": annotations, "updated": 1_735_689_600_000_u64,
            })
        );
        assert_eq!(
            serde_json::to_value(whole(&entry, None)).unwrap()["exec"],
            json!({"kind": "python:3", "binary": false})
        );
    }

    #[test]
    fn what_the_action_shows_can_be_sent_back() {
        for code in [b"def main(a): return a".as_slice(), b"main", b"\x7fELF\x00\xff", b"a\0b", "ü".as_bytes()] {
            let entry = entry(Kind::Native);
            let sent = serde_json::to_vec(&whole(&entry, Some(code))).unwrap();
            let (change, back) = parse(&sent).unwrap();
            assert_eq!(back.unwrap(), code);
            assert_eq!(change.kind, Some(Kind::Native));
            assert_eq!(change.main.as_deref(), Some("other"));
            assert_eq!(change.limits.concurrency, Some(4));
            assert_eq!(change.metadata.parameters, Some(entry.parameters.to_vec()));
            let keys: Vec<_> = change.metadata.annotations.unwrap().into_iter().map(|a| a.key).collect();
            assert_eq!(keys, ["idempotent", "provide-api-key"]);
        }
    }

    #[test]
    fn parameters_are_kept_as_they_are_written_but_for_the_spaces_between() {
        let body = br#"{"parameters": [{"key": "a", "value": { "n": 116823409876543210987,
            "x": [-0, 1.0, 1e5, "\ud83d "] } }]}"#;
        let (change, _) = parse(body).unwrap();
        let kept = r#"{"n":116823409876543210987,"x":[-0,1.0,1e5,"\ud83d "]}"#;
        assert_eq!(change.metadata.parameters.unwrap()[0].value.get(), kept);
    }

    #[test]
    fn what_a_body_leaves_out_stays_as_it_was() {
        assert_eq!(parse(b"").unwrap(), (ActionChange::default(), None));
        assert_eq!(parsed(&json!({})), (ActionChange::default(), None));
        let (change, code) = parsed(&json!({"limits": {"memory": 512, "timeout": null}, "exec": null, "updated": 9}));
        let limits = LimitsChange { memory: Some(512), ..LimitsChange::default() };
        assert_eq!((change, code), (ActionChange { limits, ..ActionChange::default() }, None));
        let (change, code) = parsed(&json!({"exec": {"kind": "python:3", "binary": false, "main": "other"}}));
        assert_eq!((change.kind, change.main.as_deref(), code), (Some(Kind::Python), Some("other"), None));
    }

    #[test]
    fn code_of_a_client_that_does_not_say_so_is_base64_if_it_can_be() {
        let code = |exec: Value| parsed(&json!({ "exec": exec })).1.unwrap();
        assert_eq!(code(json!({"kind": "nodejs:default", "code": "UEsDBA=="})), b"PK\x03\x04".as_slice());
        assert_eq!(code(json!({"kind": "nodejs:default", "code": "function main() {}"})), "function main() {}");
        assert_eq!(code(json!({"kind": "nodejs:default", "code": "UEsDBA==", "binary": false})), "UEsDBA==");
        assert_eq!(parsed(&json!({"exec": {"kind": "builtin:1", "main": "echo", "code": "x"}})).1, None);
    }

    #[test]
    fn a_body_that_makes_no_action_is_an_error_that_says_where() {
        for (body, words) in [
            ("{\"exec\": {\"kind\": \"cobol:1\"}}", "`cobol:1`"),
            ("{\"exec\": {\"kind\": \"python:3\", \"code\": \"a b\", \"binary\": true}}", "base64"),
            ("{\"limits\": {\"memory\": \"much\"}}", "line 1 column 28"),
            ("{\"limits\": {\"concurrency\": -1}}", "u32"),
            ("{\"annotations\": {\"a\": 1}}", "line 1 column"),
            ("{", "line 1 column 1"),
            ("[]x", "line 1 column"),
            ("[]", "a JSON object"),
        ] {
            let error = parse(body.as_bytes()).unwrap_err();
            assert_eq!(error.status(), StatusCode::BAD_REQUEST, "{body}: {error}");
            assert!(error.to_string().contains(words), "{body}: {error}");
        }
    }

    #[test]
    fn a_client_can_not_name_another_kind_in_the_annotations() {
        let mut entry = entry(Kind::NodeJs);
        let added = [KeyValue::new("exec", json!("python:3")), KeyValue::new("provide-api-key", json!(true))];
        entry.head.annotations = entry.annotations.iter().cloned().chain(added).collect();
        let shown = serde_json::to_value(summary(&entry)).unwrap();
        assert_eq!(
            shown["annotations"],
            json!([
                {"key": "idempotent", "value": true}, {"key": "provide-api-key", "value": true},
                {"key": "exec", "value": "nodejs:20"},
            ])
        );
    }
}
