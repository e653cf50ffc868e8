//! Validates a user's change and builds the entry's next revision from it.

use std::collections::BTreeMap;

use embermesh_store::code::is_hash;
use embermesh_types::action::{ActionEntry, Collection, EntryRevision, Further, KeyValue, Kind, Limits};
use embermesh_types::marks::BORN;
use embermesh_types::name::{EntityName, SCHEDULE_PREFIX};
use embermesh_types::text::shortened;
use serde_json::{Value, json};

use super::references::{MAX_SEQUENCE_ACTIONS, ReferenceError};
use super::{LIMITS_ENTRY, RegistryError, RegistryLimits, annotation_checks, name_checks, secrets};

const TIMEOUT_MIN_MS: u64 = 100;
const LOGS_MAX_MB: u64 = 10;
pub const MOST_WARM: u64 = 1_000;
/// Parameters and annotations together, as JSON.
pub const MAX_METADATA_BYTES: usize = 1 << 20;
/// `main` is a name, not a place to keep data.
const MAIN_MAX_BYTES: usize = 1024;
const IMAGE_MAX_BYTES: usize = 512;

/// The built-in actions that `main` of kind `builtin:1` can name.
pub const BUILTINS: [&str; 7] = ["echo", "sleep", "cpu", "note", "fail", "fail-init", "hang-init"];

/// The fields to set. Other fields keep their values, or get defaults in a new action.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ActionChange {
    pub kind: Option<Kind>,
    pub main: Option<String>,
    pub code: Option<CodeRef>,
    /// The label of the processor that the new code is built for.
    pub arch: Option<&'static str>,
    /// Takes new code without the checks that earlier versions did not make, so that their backups can be restored.
    pub skips_code_check: bool,
    /// Only for kind `blackbox`.
    pub image: Option<String>,
    pub limits: LimitsChange,
    /// `instances` and `minWarm`, which `null` removes. Of others a client may only send back what a newer version has stored.
    pub further_limits: Further,
    /// Replaces all parameters.
    pub parameters: Option<Vec<KeyValue>>,
    /// Replaces a package's annotations. An action keeps its other annotations, except for `drop_annotations`.
    pub annotations: Option<Vec<KeyValue>>,
    pub drop_annotations: Vec<String>,
    /// Only for sequences, rules and schedules.
    pub components: Option<Vec<EntityName>>,
    /// Only for kind `package`. Makes the package a binding.
    pub binding: Option<EntityName>,
    pub publish: Option<bool>,
    /// If `None`, the last number of the version is incremented.
    pub version: Option<String>,
    /// An earlier revision, which takes the place of the current one as the base of the change.
    pub restores: Option<Box<ActionEntry>>,
    /// The API key that makes the change.
    pub key: Option<String>,
    /// Sets `further` fields. `null` removes one.
    pub marks: BTreeMap<&'static str, Value>,
}

/// A reference to code in the `CodeStore`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CodeRef {
    /// blake3, hex.
    pub hash: String,
    pub bytes: u64,
    pub archive: bool,
}

/// Like `Limits`, with every field optional.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LimitsChange {
    pub memory: Option<u64>,
    pub timeout: Option<u64>,
    pub concurrency: Option<u32>,
    pub logs: Option<u64>,
}

impl ActionChange {
    pub fn collection(&self) -> Collection {
        self.kind.map_or(Collection::Actions, Kind::collection)
    }

    /// Returns the changed entry, with the given `revision`. `live` is the current entry, if there is one.
    pub(super) fn apply(
        self,
        (namespace, name): (&str, &str),
        live: Option<&ActionEntry>,
        revision: EntryRevision,
        now_ms: u64,
    ) -> Result<ActionEntry, RegistryError> {
        let before = self.restores.as_deref().or(live);
        let kind = self.kind.or(before.map(|b| b.kind)).ok_or(RegistryError::KindMissing)?;
        let concurrency = match (self.limits.concurrency, &self.annotations) {
            (Some(given), _) => Some(given),
            (None, Some(set)) if kind.has_containers() => annotation_checks::concurrency_of(set)?,
            (None, _) => None,
        };
        let old = before.map(|b| b.limits.clone()).unwrap_or_default();
        let limits = Limits {
            memory: self.limits.memory.unwrap_or(old.memory),
            timeout: self.limits.timeout.unwrap_or(old.timeout),
            concurrency: concurrency.unwrap_or(old.concurrency),
            logs: self.limits.logs.unwrap_or(old.logs),
            further: further_limits(old.further, self.further_limits)?,
        };
        let old_code =
            before.and_then(|b| Some(CodeRef { hash: b.code_hash.clone()?, bytes: b.code_bytes, archive: b.archive }));
        // Built-in actions ship with the node, so code left from an earlier kind is dropped.
        let brings_code = self.code.is_some();
        let code = self.code.or(old_code).filter(|_| kind != Kind::Builtin && kind.has_containers());
        let kind_changed = before.is_some_and(|b| b.kind != kind);
        let old_image = before.filter(|_| kind == Kind::Blackbox).and_then(|b| b.image.clone());
        // New code or a new kind resets `main` to the default, unless the change sets it.
        let old_main = before.filter(|_| !kind_changed && !brings_code).map(|b| b.main.clone());
        let old_annotations = before.map(|b| b.annotations.clone()).unwrap_or_default();
        let annotations = match kind {
            Kind::Package | Kind::Trigger | Kind::Rule | Kind::Schedule => self.annotations.unwrap_or(old_annotations),
            _ => annotation_checks::updated(
                kind,
                old_annotations,
                self.annotations.unwrap_or_default(),
                &self.drop_annotations,
            )?,
        };
        // As in OpenWhisk, a sequence has components in the place of parameters.
        let parameters =
            self.parameters.or_else(|| before.map(|b| b.parameters.clone())).filter(|_| kind != Kind::Sequence);
        let components = self
            .components
            .or_else(|| before.map(|b| b.components.clone()))
            .filter(|_| matches!(kind, Kind::Sequence | Kind::Rule | Kind::Schedule));
        let version = match self.version {
            Some(version) => checked_version(&version)?,
            None => live.map_or_else(|| "0.0.1".to_owned(), |b| next_version(&b.version)),
        };
        let mut entry = ActionEntry {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            revision,
            deleted: false,
            version,
            kind,
            main: self.main.or(old_main).unwrap_or_default(),
            code_bytes: code.as_ref().map_or(0, |code| code.bytes),
            archive: code.as_ref().is_some_and(|code| code.archive),
            code_hash: code.map(|code| code.hash),
            image: self.image.or(old_image),
            limits,
            components: components.unwrap_or_default(),
            binding: self.binding.or_else(|| before?.binding.clone()),
            publish: self.publish.unwrap_or(before.is_some_and(|b| b.publish)),
            parameters: parameters.unwrap_or_default(),
            annotations,
            updated_ms: now_ms,
            further: before.map(|b| b.further.clone()).unwrap_or_default(),
        };
        for (name, value) in self.marks {
            match value {
                Value::Null => entry.further.remove(name),
                value => entry.further.insert(name.to_owned(), value),
            };
        }
        if matches!(kind, Kind::Trigger | Kind::Schedule) {
            entry.further.entry(BORN.to_owned()).or_insert_with(|| json!(entry.revision));
        }
        if brings_code {
            entry.set_arch(self.arch);
        }
        entry.set_origin(self.key.as_deref(), None);
        if let Some(live) = live.filter(|_| kind.collection() == Collection::Actions) {
            entry.succeed(live);
        }
        Ok(entry)
    }
}

fn further_limits(mut limits: Further, asked: Further) -> Result<Further, RegistryError> {
    for (name, value) in asked {
        match (name.as_str(), value.as_u64()) {
            (Limits::INSTANCES | Limits::MIN_WARM, _) if value.is_null() => drop(limits.remove(&name)),
            (Limits::MIN_WARM, Some(0)) => drop(limits.remove(&name)),
            (Limits::INSTANCES, Some(1..)) | (Limits::MIN_WARM, Some(_)) => drop(limits.insert(name, value)),
            (Limits::INSTANCES | Limits::MIN_WARM, _) => {
                let why =
                    format!("{} is no whole number from 1; null removes the limit", shortened(&value.to_string(), 80));
                return Err(RegistryError::BadLimit { name, why });
            }
            _ if value.is_null() || limits.get(&name) == Some(&value) => {}
            _ => return Err(RegistryError::UnsupportedLimit { name: name.chars().take(80).collect() }),
        }
    }
    Ok(limits)
}

/// Validates an entry that a user submitted to this node.
pub(super) fn check_entry(entry: &ActionEntry, limits: &RegistryLimits) -> Result<(), RegistryError> {
    check_shape(entry)?;
    check_init_parameters(entry)?;
    if !entry.kind.has_containers() {
        return Ok(());
    }
    let range = |limit, value, min, max, unit| {
        if (min..=max).contains(&value) {
            Ok(())
        } else {
            Err(RegistryError::OutOfRange { limit, value, min, max, unit })
        }
    };
    let asked = &entry.limits;
    range("memory", asked.memory, limits.memory_min_mb, limits.memory_max_mb, "MB")?;
    range("timeout", asked.timeout, TIMEOUT_MIN_MS, limits.timeout_max_ms, "ms")?;
    range("concurrency", asked.concurrency.into(), 1, limits.concurrency_max.into(), "activations")?;
    range("logs", asked.logs, 0, LOGS_MAX_MB, "MB")?;
    range(Limits::MIN_WARM, asked.min_warm().unwrap_or(0), 0, MOST_WARM, "containers")?;
    if let Some((least, most)) = asked.min_warm().zip(asked.instances()).filter(|(least, most)| least > most) {
        let why = format!("{least} is more than `instances`, {most}; change one of them");
        return Err(RegistryError::BadLimit { name: Limits::MIN_WARM.to_owned(), why });
    }
    if entry.kind == Kind::ActionLoop && asked.concurrency > 1 {
        return Err(RegistryError::NotConcurrent { kind: entry.kind, concurrency: asked.concurrency });
    }
    if entry.kind == Kind::Builtin {
        if !entry.main.is_empty() && !BUILTINS.contains(&entry.main.as_str()) {
            return Err(RegistryError::UnknownBuiltin { main: entry.main.clone() });
        }
    } else if entry.kind != Kind::Blackbox && entry.code_hash.is_none() {
        return Err(RegistryError::CodeMissing { kind: entry.kind });
    }
    if entry.image.is_some() != (entry.kind == Kind::Blackbox) {
        return Err(RegistryError::ImageAndKind { kind: entry.kind });
    }
    if entry.code_bytes > limits.code_max_bytes {
        return Err(RegistryError::CodeTooLarge { bytes: entry.code_bytes, limit: limits.code_max_bytes });
    }
    Ok(())
}

/// Init parameters have to fit into the environment of a container.
fn check_init_parameters(entry: &ActionEntry) -> Result<(), RegistryError> {
    for KeyValue { key, value, .. } in entry.parameters.iter().filter(|parameter| parameter.init) {
        let reason = if entry.binding.is_some() {
            "a binding shares the containers of its package; set it on the package or the action"
        } else if matches!(entry.kind, Kind::Trigger | Kind::Schedule) {
            "only actions have containers; set it on the action"
        } else if key.is_empty() || key.contains(['=', '\0']) {
            "the name of an environment variable is not empty and has no `=` or NUL; rename it"
        } else if value.to_text().contains('\0') {
            "an environment variable can't hold NUL; encode the value"
        } else {
            continue;
        };
        return Err(RegistryError::BadInitParameter { key: key.chars().take(80).collect(), reason });
    }
    Ok(())
}

/// Checks that also apply to entries from peers, whose configured limits may differ. They protect this node's fixed
/// bounds and file paths.
pub(super) fn check_shape(entry: &ActionEntry) -> Result<(), RegistryError> {
    match entry.kind.collection() {
        Collection::Actions => name_checks::check_action(&entry.namespace, &entry.name)?,
        Collection::Packages => name_checks::check_plain("package name", &entry.namespace, &entry.name)?,
        Collection::Triggers => name_checks::check_plain("trigger name", &entry.namespace, &entry.name)?,
        Collection::Rules => name_checks::check_plain("rule name", &entry.namespace, &entry.name)?,
        Collection::Schedules => name_checks::check_plain(
            "schedule name",
            &entry.namespace,
            entry.name.strip_prefix(SCHEDULE_PREFIX).unwrap_or_default(),
        )?,
        Collection::Secrets => secrets::check_names(entry)?,
        Collection::Limits if entry.name == LIMITS_ENTRY => name_checks::check_name("namespace", &entry.namespace)?,
        Collection::Limits => {
            return Err(RegistryError::BadName {
                what: "name of limits",
                name: shortened(&entry.name, 80).into_owned(),
            });
        }
    }
    // Such a change had a base that was deleted meanwhile.
    if !entry.deleted && matches!((entry.kind, entry.components.len()), (Kind::Rule, ..2) | (Kind::Schedule, 0)) {
        return Err(RegistryError::not_found(entry.kind.collection(), &entry.namespace, &entry.name));
    }
    if entry.components.len() > MAX_SEQUENCE_ACTIONS {
        return Err(ReferenceError::SequenceTooLong.into());
    }
    entry
        .components
        .iter()
        .try_for_each(|component| name_checks::check_action(&component.namespace, &component.name))?;
    entry
        .binding
        .iter()
        .try_for_each(|package| name_checks::check_plain("package name", &package.namespace, &package.name))?;
    if entry.main.len() > MAIN_MAX_BYTES {
        return Err(RegistryError::MainTooLong { bytes: entry.main.len(), limit: MAIN_MAX_BYTES });
    }
    if let Some(hash) = entry.code_hashes().find(|hash| !is_hash(hash)) {
        return Err(RegistryError::BadCodeHash { hash: hash.chars().take(80).collect() });
    }
    if let Some(image) = entry.image.as_deref().filter(|image| !is_image(image)) {
        return Err(RegistryError::BadImage { image: image.chars().take(IMAGE_MAX_BYTES).collect() });
    }
    let metadata = serde_json::to_vec(&(&entry.parameters, &entry.annotations));
    let bytes = metadata.map_or(usize::MAX, |json| json.len());
    if bytes > MAX_METADATA_BYTES {
        return Err(RegistryError::MetadataTooLarge { bytes, limit: MAX_METADATA_BYTES });
    }
    Ok(())
}

/// The characters of image names: `host:port/path/name:tag@digest`. The engine checks the rest.
fn is_image(image: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/' | ':' | '@');
    let fits = image.len() <= IMAGE_MAX_BYTES && image.starts_with(|c: char| c.is_ascii_alphanumeric());
    fits && !image.contains("..") && image.chars().all(plain)
}

/// Accepts one to three numbers and pads them to three, because wskdeploy manifests often say `1.0`.
fn checked_version(version: &str) -> Result<String, RegistryError> {
    match version.splitn(3, '.').map(str::parse).collect::<Result<Vec<u32>, _>>().as_deref() {
        Ok([major]) => Ok(format!("{major}.0.0")),
        Ok([major, minor]) => Ok(format!("{major}.{minor}.0")),
        Ok([major, minor, patch]) => Ok(format!("{major}.{minor}.{patch}")),
        _ => Err(RegistryError::BadVersion { version: version.chars().take(80).collect() }),
    }
}

/// Turns `0.0.1` into `0.0.2`. A malformed version, which only a peer can have sent, restarts at `0.0.1`.
fn next_version(version: &str) -> String {
    let raised = version.rsplit_once('.').and_then(|(rest, patch)| {
        let patch: u64 = patch.parse().ok()?;
        Some(format!("{rest}.{}", patch.checked_add(1)?))
    });
    raised.unwrap_or_else(|| "0.0.1".to_owned())
}
