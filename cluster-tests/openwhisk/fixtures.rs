//! Entities and paths that the tests share.

use serde_json::{Value, json};

use crate::support::Api;
pub(crate) use crate::support::expect_words;

/// A path in the caller's namespace.
pub(crate) fn path(rest: &str) -> String {
    format!("/api/v1/namespaces/_/{rest}")
}

/// Creates or updates an entity, such as `packages/p`, and returns it.
#[track_caller]
pub(crate) fn put(api: &Api, entity: &str, body: &Value) -> Value {
    api.put(&path(&format!("{entity}?overwrite=true")), body).expect(200)
}

/// The error of a PUT that is refused with that status.
#[track_caller]
pub(crate) fn refused(api: &Api, entity: &str, body: &Value, status: u16) -> String {
    api.put(&path(&format!("{entity}?overwrite=true")), body).refusal(status)
}

/// An object as the `[{key, value}]` of parameters and annotations.
pub(crate) fn pairs(object: Value) -> Value {
    object.as_object().unwrap().iter().map(|(key, value)| json!({"key": key, "value": value})).collect()
}

/// The entity with these `parameters` or `annotations`.
pub(crate) fn with(mut entity: Value, field: &str, object: Value) -> Value {
    entity[field] = pairs(object);
    entity
}

/// The action that returns its argument as `echo`.
pub(crate) fn echo() -> Value {
    builtin("echo")
}

pub(crate) fn builtin(main: &str) -> Value {
    json!({"exec": {"kind": "builtin:1", "main": main}, "limits": {"memory": 128}})
}

pub(crate) fn source(family: &str, code: &str) -> Value {
    json!({"exec": {"kind": format!("{family}:default"), "code": code}, "limits": {"memory": 128}})
}

pub(crate) fn sequence(components: &[&str]) -> Value {
    let components: Vec<_> = components.iter().map(|name| format!("/_/{name}")).collect();
    json!({"exec": {"kind": "sequence", "components": components}})
}

pub(crate) fn binding(package: &str) -> Value {
    json!({"binding": {"namespace": "_", "name": package}})
}

/// One field of each entry of a list.
pub(crate) fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}
