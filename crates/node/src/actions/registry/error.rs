//! Why the registry refuses a change. Messages that scripts match on begin with OpenWhisk's text.

use embermesh_core::quota::Limit;
use embermesh_store::StoreError;
use embermesh_types::action::{Collection, Kind};

use super::codec::shown;
use super::{BUILTINS, ReferenceError};

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("resource already exists: update `{namespace}/{}`, or choose another name", shown(.name))]
    Conflict { namespace: String, name: String },
    #[error("The requested resource does not exist. There is no {} `{namespace}/{name}`: check the name.", collection.noun())]
    NotFound { collection: Collection, namespace: String, name: String },
    #[error("`{}` is no {what}: use 1 to 256 of A-Z, a-z, 0-9, _, @, ., &, - and space, beginning with a letter, digit or _, and not ending with a space", .name.escape_debug())]
    BadName { what: &'static str, name: String },
    #[error("{limit} {value} {unit} is out of range: use {min} to {max} {unit}{}", setting_for(limit, value > max))]
    OutOfRange { limit: &'static str, value: u64, min: u64, max: u64, unit: &'static str },
    #[error("the limit `{}` is not supported: leave it out, and use memory, timeout, concurrency, logs, instances or minWarm", .name.escape_debug())]
    UnsupportedLimit { name: String },
    #[error("the limit `{}` can't be set: {why}", .name.escape_debug())]
    BadLimit { name: String, why: String },
    #[error("the change needs {asked} of the limit `{}` of namespace `{namespace}`, which is {most}: take less, or ask an operator to raise it", limit.name())]
    OverLimit { namespace: String, limit: Limit, most: u64, asked: u64 },
    #[error("Max action instance concurrency must not exceed your namespace concurrency of {most}. Lower `instances`.")]
    InstancesOverConcurrency { most: u64 },
    #[error(
        "kind {kind} runs one activation at a time, and concurrency {concurrency} was asked for: use 1, or a kind that allows more (native:1, python:3, nodejs:20)"
    )]
    NotConcurrent { kind: Kind, concurrency: u32 },
    #[error("no kind was given: use one of builtin:1, native:1, actionloop:1, python:3, nodejs:20, blackbox")]
    KindMissing,
    #[error("kind {kind} needs code, and there is none: give a file with the action's code")]
    CodeMissing { kind: Kind },
    #[error("kind {kind} and image don't go together: give an image with kind blackbox, and with no other")]
    ImageAndKind { kind: Kind },
    #[error(
        "only Python, Node.js and services can have code beyond `limits.code_max`, and the kind is {kind}: make the code smaller, or deploy it with --run or as an image"
    )]
    BundleAndKind { kind: Kind },
    #[error("`{}` is no name of an image: write it as `host/path/name:tag`", .image.escape_debug())]
    BadImage { image: String },
    #[error("`{}` is no id of an image: it is `sha256:` and 64 digits of 0-9 and a-f", .id.escape_debug())]
    BadImageId { id: String },
    #[error(
        "the code has {bytes} bytes, and {limit} are allowed by `limits.code_max`: leave out what the action doesn't need at run time, or use `embermesh deploy`"
    )]
    CodeTooLarge { bytes: u64, limit: u64 },
    #[error("`{}` is no code hash: it has 64 digits of 0-9 and a-f", .hash.escape_debug())]
    BadCodeHash { hash: String },
    #[error("there is no built-in action `{}`: use one of {}", .main.escape_debug(), BUILTINS.join(", "))]
    UnknownBuiltin { main: String },
    #[error("main has {bytes} bytes, and {limit} are allowed: give the function's name")]
    MainTooLong { bytes: usize, limit: usize },
    #[error(
        "parameters larger than allowed: {bytes} > {limit} bytes. Annotations count as well: pass large values with each invocation."
    )]
    MetadataTooLarge { bytes: usize, limit: usize },
    #[error("annotation {key} is {value}: give {expected}")]
    BadAnnotation { key: &'static str, value: String, expected: &'static str },
    #[error(
        "the registry is full: it holds {entries} actions and packages; delete some, or raise limits.actions_max on every node"
    )]
    Full { entries: usize },
    #[error("action `{namespace}/{name}` has used up its revisions: choose another name")]
    RevisionsExhausted { namespace: String, name: String },
    #[error("{key} actions are not supported: leave the annotation `{key}` out, and {advice}")]
    UnsupportedAnnotation { key: &'static str, advice: &'static str },
    #[error("`{}` can't be an init parameter: {reason}", .key.escape_debug())]
    BadInitParameter { key: String, reason: &'static str },
    #[error("`{}` is no version: write three numbers, as in 1.0.2", .version.escape_debug())]
    BadVersion { version: String },
    #[error("revision {revision} of `{name}` lacks its author's signature: update the action")]
    Unsigned { name: String, revision: String },
    #[error(
        "`{name}` was changed by somebody else during the trial, and stays as they left it: look at its history, and try again"
    )]
    Overtaken { name: String },
    #[error("`{name}` has no version or revision `{}`: `embermesh action history {name}` lists those that are kept", .wanted.escape_debug())]
    NoRevision { name: String, wanted: String },
    #[error(
        "the action needs the secret `{name}`, which namespace `{namespace}` lacks: set it with `embermesh secret set {name}`"
    )]
    SecretMissing { namespace: String, name: String },
    #[error("the secret `{name}` is used by {actions}: take it from them first, with --secret")]
    SecretInUse { name: String, actions: String },
    #[error("a secret's name has 1 to 128 of A-Z, a-z, 0-9, _, . and -: write it like DB_PASSWORD")]
    BadSecretName,
    #[error("the service is not valid: {0}")]
    BadService(String),
    #[error("the host `{host}` belongs to {holder}: take it from there first, or choose another")]
    HostTaken { host: String, holder: String },
    #[error(
        "the host `{host}` is in no domain of namespace `{namespace}`: an administrator lists those with `embermesh limits set {namespace} --domains DOMAIN,…`"
    )]
    HostNotGranted { host: String, namespace: String },
    #[error("the port {port} belongs to {holder}: take it from there first, or choose another")]
    PortTaken { port: u16, holder: String },
    #[error(
        "the port {port} is not granted to namespace `{namespace}`: an administrator lists those with `embermesh limits set {namespace} --ports {port},…`"
    )]
    PortNotGranted { port: u16, namespace: String },
    #[error(transparent)]
    Reference(#[from] ReferenceError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl RegistryError {
    pub(crate) fn not_found(collection: Collection, namespace: &str, name: &str) -> Self {
        Self::NotFound { collection, namespace: namespace.to_owned(), name: shown(name).to_owned() }
    }
}

/// Names the setting behind a bound, if it has one.
fn setting_for(limit: &str, is_above: bool) -> &'static str {
    match (limit, is_above) {
        ("memory", false) => ", or have an operator lower limits.memory_min_mb",
        ("memory", true) => ", or have an operator raise limits.memory_max_mb; a node needs that much engine.memory",
        ("timeout", true) => ", or have an operator raise limits.timeout_max",
        ("concurrency", true) => ", or have an operator raise limits.concurrency_max",
        _ => "",
    }
}
