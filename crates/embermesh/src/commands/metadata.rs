//! The parameters and annotations that a command sets on an action or a package.

use std::collections::BTreeMap;

use embermesh_types::action::KeyValue;
use embermesh_types::annotations::{
    EXPAND_VOLUME, FINAL, ON_FAILURE, RAW_HTTP, REQUIRE_AUTH, RETRIES, RETRY_BACKOFF, SECRET_ENV, START_TIMEOUT,
    STOP_TIMEOUT, WEB_EXPORT,
};
use embermesh_types::json::Json;
use embermesh_types::variables::names_volume;
use serde::{Deserialize, Serialize};

use super::parameters::Parameters;
use super::{CommandError, env_file};
use crate::commands::cli::action::{MetadataArgs, SettingsArgs, Web};
use crate::commands::output::Output;

/// Says that `deploy --install` has added modules to the code, and by which tool.
pub(super) const INSTALLED_BY: &str = "installed-by";

/// The parameters and annotations in a PUT body. Omitted fields stay unchanged.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Metadata {
    /// Replaces all existing parameters. A file with an empty object clears them.
    #[serde(skip_serializing_if = "Option::is_none")]
    parameters: Option<Vec<KeyValue>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    annotations: Vec<KeyValue>,
    #[serde(rename = "delAnnotations", skip_serializing_if = "Vec::is_empty")]
    dropped: Vec<&'static str>,
    /// The variables that are set or removed one by one.
    #[serde(skip)]
    edits: BTreeMap<String, Option<String>>,
}

/// The parameters and annotations that an entity has itself, without those that it inherits.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Present {
    parameters: Vec<KeyValue>,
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
        parameters.extend(args.env.as_chunks().0.iter().map(|[key, value]| variable(key, value)));
        let replaces = args.param_file.is_some() || !parameters.is_empty();
        Ok(Self { parameters: replaces.then_some(parameters), annotations: annotations.pairs()?, ..Self::default() })
    }

    pub(super) fn of_package(args: &MetadataArgs, output: &mut Output<'_>) -> Result<Self, CommandError> {
        for [key, _] in args.env.as_chunks().0.iter().filter(|[_, value]| names_volume(value)) {
            output.remark(&format!(
                "warning: {key} may get `$EMBERMESH_VOLUME` as plain text: set it on the service instead"
            ));
        }
        Self::of(args, output)
    }

    /// Adds the variables of files below those of `--env`, and notes the changes of single ones.
    pub(super) fn set_variables(&mut self, settings: &SettingsArgs) -> Result<(), CommandError> {
        let mut of_files = BTreeMap::from_iter(
            settings.default_env.as_chunks().0.iter().map(|[key, value]| (key.clone(), value.clone())),
        );
        for file in &settings.env_file {
            of_files.extend(env_file::read(file)?);
        }
        of_files.retain(|key, _| self.parameters.iter().flatten().all(|given| given.key != *key));
        for (key, value) in &of_files {
            self.parameters.get_or_insert_default().push(variable(key, value));
        }
        self.edits.extend(settings.unset_env.iter().map(|key| (key.trim().to_owned(), None)));
        self.edits.extend(settings.set_env.as_chunks().0.iter().map(|[key, value]| (key.clone(), Some(value.clone()))));
        let given = self.parameters.iter().flatten().filter(|it| it.init).map(|it| it.value.to_text());
        if given.chain(self.edits.values().flatten().cloned()).any(|value| names_volume(&value)) {
            // The user's own annotations override it.
            self.annotations.insert(0, KeyValue::new(EXPAND_VOLUME, Json::of(&true)));
        }
        Ok(())
    }

    /// The API has parameters and variables in one list. Keeps the sort of which none is given, and changes the single variables.
    pub(super) fn base_on(&mut self, present: &Present) {
        if let Some(given) = self.parameters.as_mut().filter(|given| !given.is_empty()) {
            let stays = |old: &&KeyValue| given.iter().all(|new| new.init != old.init && new.key != old.key);
            let kept: Vec<_> = present.parameters.iter().filter(stays).cloned().collect();
            given.extend(kept);
        }
        for (key, value) in &self.edits {
            let all = self.parameters.get_or_insert_with(|| present.parameters.clone());
            all.retain(|old| old.key != *key || !old.init && value.is_none());
            all.extend(value.as_ref().map(|value| variable(key, value)));
        }
    }

    pub(super) fn annotate(&mut self, key: &str, value: &impl Serialize) {
        self.annotations.push(KeyValue::new(key, Json::of(value)));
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

    /// Without labels the annotation stays as it is, and `None` empties it.
    pub(super) fn set_labels(&mut self, key: &str, given: &[Option<String>]) {
        if !given.is_empty() {
            self.annotations.push(KeyValue::new(key, Json::of(&Vec::from_iter(given.iter().flatten()))));
        }
    }

    pub(super) fn set_secrets(&mut self, given: &[String]) {
        let named = given.iter().map(|secret| secret.trim()).filter(|secret| *secret != "none");
        let variables: BTreeMap<_, _> =
            named.map(|secret| secret.split_once('=').unwrap_or((secret, secret))).collect();
        self.annotations.extend((!given.is_empty()).then(|| KeyValue::new(SECRET_ENV, Json::of(&variables))));
    }

    pub(super) fn set_starts_and_retries(&mut self, settings: &SettingsArgs) {
        let handler = settings.on_failure.as_deref().map(|name| Json::of(if name == "none" { "" } else { name }));
        let given = [
            (RETRIES, settings.retries.as_ref().map(Json::of)),
            (RETRY_BACKOFF, settings.retry_backoff.as_ref().map(Json::of)),
            (ON_FAILURE, handler),
            (START_TIMEOUT, settings.start_timeout.as_ref().map(Json::of)),
        ];
        self.annotations.extend(given.into_iter().filter_map(|(key, value)| Some(KeyValue::new(key, value?))));
    }

    pub(super) fn set_stop_timeout(&mut self, ms: Option<u64>) {
        self.annotations.extend(ms.map(|ms| KeyValue::new(STOP_TIMEOUT, Json::of(&ms))));
    }

    pub(super) fn set_installer(&mut self, tool: Option<&str>) {
        match tool {
            Some(tool) => self.annotations.push(KeyValue::new(INSTALLED_BY, Json::of(tool))),
            None => self.dropped.push(INSTALLED_BY),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parameters.is_none() && self.annotations.is_empty() && self.edits.is_empty()
    }
}

impl Present {
    pub(super) fn has_modules(&self) -> bool {
        self.annotations.iter().any(|annotation| annotation.key == INSTALLED_BY)
    }
}

fn variable(key: &str, value: &str) -> KeyValue {
    KeyValue { init: true, ..KeyValue::new(key, Json::of(value)) }
}

/// Parameters or annotations on one line.
pub(super) fn shown(pairs: &[KeyValue]) -> String {
    let pairs: Vec<String> = pairs.iter().map(|p| format!("{}={}", p.key, p.value)).collect();
    if pairs.is_empty() { "-".to_owned() } else { pairs.join(" ") }
}
