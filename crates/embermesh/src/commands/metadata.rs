//! The parameters and annotations that a command sets on an action or a package.

use embermesh_types::action::KeyValue;
use embermesh_types::annotations::{FINAL, RAW_HTTP, REQUIRE_AUTH, WEB_EXPORT};
use embermesh_types::json::Json;
use serde::Serialize;

use super::CommandError;
use super::parameters::Parameters;
use crate::cli::action::{MetadataArgs, Web};
use crate::output::Output;

/// The parameters and annotations in a PUT body. Omitted fields stay unchanged.
#[derive(Debug, Default, Serialize)]
pub(super) struct Metadata {
    /// Replaces all existing parameters. A file with an empty object clears them.
    #[serde(skip_serializing_if = "Option::is_none")]
    parameters: Option<Vec<KeyValue>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    annotations: Vec<KeyValue>,
}

impl Metadata {
    pub(super) fn of(args: &MetadataArgs, output: &mut Output<'_>) -> Result<Self, CommandError> {
        let given = Parameters::given(args.param_file.as_deref(), &args.param)?;
        let annotations = Parameters::given(None, &args.annotation)?;
        for doubt in given.doubts.iter().chain(&annotations.doubts) {
            output.remark(&format!("note: {doubt}"));
        }
        let mut parameters = given.pairs()?;
        let variable = |pair: &[String]| KeyValue { init: true, ..KeyValue::new(&pair[0], Json::of(&pair[1])) };
        parameters.extend(args.env.chunks_exact(2).map(variable));
        let replaces = args.param_file.is_some() || !parameters.is_empty();
        Ok(Self { parameters: replaces.then_some(parameters), annotations: annotations.pairs()? })
    }

    /// Sets the annotations that `wsk` sets for `--web`. They are prepended, so the user's own annotations override
    /// them.
    pub(super) fn set_web(&mut self, web: Web) {
        let flags = [(WEB_EXPORT, web != Web::False), (RAW_HTTP, web == Web::Raw), (FINAL, web != Web::False)];
        self.annotations.splice(..0, flags.map(|(key, value)| KeyValue::new(key, Json::of(&value))));
    }

    pub(super) fn set_web_secret(&mut self, secret: &str) {
        let value = match secret {
            "false" => Json::of(&false),
            "true" => Json::of(&uuid::Uuid::new_v4().simple().to_string()),
            secret => Json::of(secret),
        };
        self.annotations.push(KeyValue::new(REQUIRE_AUTH, value));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parameters.is_none() && self.annotations.is_empty()
    }
}

/// Parameters or annotations on one line.
pub(super) fn shown(pairs: &[KeyValue]) -> String {
    let pairs: Vec<String> = pairs.iter().map(|p| format!("{}={}", p.key, p.value)).collect();
    if pairs.is_empty() { "-".to_owned() } else { pairs.join(" ") }
}
