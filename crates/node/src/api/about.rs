//! The routes that describe the API, the namespaces and their limits.

use embermesh_core::quota::{Limit, Limits};
use embermesh_types::action::Kind;
use http::StatusCode;
use serde_json::{Map, Value, json};

use super::request::{Answer, Request, json};
use super::{Shared, openapi};
use crate::actions::registry::MAX_SEQUENCE_ACTIONS;
use crate::config::{Ceilings, LimitsSection};
use crate::peers::protocol::PROTOCOL;

const MEGABYTE: u64 = 1 << 20;
/// Stands for no limit, where OpenWhisk's clients expect a number.
const NO_THROTTLE: u64 = i32::MAX as u64;

pub(super) async fn root(front: Shared, _request: Request) -> Answer {
    json(StatusCode::OK, &description(front.node.context.limits(), front.node.actions.ceilings()))
}

/// `wsk property get` shows the build, which is the date of the program's file.
pub(super) async fn version(_front: Shared, _request: Request) -> Answer {
    let version = embermesh_types::RELEASE;
    let built = std::fs::metadata("/proc/self/exe").and_then(|file| file.modified()).ok();
    let built = built.and_then(|at| jiff::Timestamp::try_from(at).ok()).unwrap_or_default();
    json(
        StatusCode::OK,
        &json!({
            "description": "OpenWhisk API", "api_version": "1.0.0", "api_version_path": "v1",
            "build": format!("{built:.0}"), "buildno": version, "swagger_paths": {"api-docs": "/api-docs"},
        }),
    )
}

pub(super) async fn namespaces(_front: Shared, request: Request) -> Answer {
    json(StatusCode::OK, &[&request.grant()?.namespace])
}

pub(super) async fn limits(front: Shared, request: Request) -> Answer {
    let own = front.node.actions.registry().limits_of(request.namespace()?);
    json(StatusCode::OK, &user_limits(front.node.context.limits(), front.node.actions.ceilings(), &own))
}

/// Durations are in milliseconds and sizes in bytes, as on this route in OpenWhisk.
fn description(limits: &LimitsSection, ceilings: Ceilings) -> Value {
    json!({
        "description": "Embermesh, with the OpenWhisk API",
        "version": embermesh_types::RELEASE,
        "protocol": PROTOCOL,
        "api_paths": ["/api/v1", "/mesh/v1"],
        "openapi": openapi::PATH,
        "runtimes": runtimes(),
        "limits": {
            "min_action_duration": 100,
            "max_action_duration": ceilings.timeout_ms,
            "min_action_memory": limits.memory_min_mb * MEGABYTE,
            "max_action_memory": ceilings.memory_mb * MEGABYTE,
            "min_action_logs": 0,
            "max_action_logs": 10 * MEGABYTE,
            "default_min_action_duration": 100,
            "default_max_action_duration": ceilings.timeout_ms,
            "default_min_action_memory": limits.memory_min_mb * MEGABYTE,
            "default_max_action_memory": ceilings.memory_mb * MEGABYTE,
            "default_min_action_logs": 0,
            "default_max_action_logs": 10 * MEGABYTE,
            "actions_per_minute": NO_THROTTLE,
            "concurrent_actions": NO_THROTTLE,
            "triggers_per_minute": NO_THROTTLE,
            "sequence_length": MAX_SEQUENCE_ACTIONS,
            "max_action_concurrency": limits.concurrency_max,
            "max_action_code": limits.code_max.bytes(),
            "max_action_bundle": limits.bundle_max_bytes(),
            "max_payload": limits.payload_max.bytes(),
        },
    })
}

fn runtimes() -> Value {
    let mut families = Map::new();
    // A blackbox action brings its own image, so its kind is not listed as a runtime.
    for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Blackbox) {
        let family = kind.as_str().split(':').next().unwrap_or_default();
        let runtime = |name: &&str| {
            json!({
                "kind": name, "default": *name == kind.as_str(), "deprecated": false, "requireMain": false, "image": "",
                "attached": kind != Kind::Builtin,
            })
        };
        families.insert(family.to_owned(), [kind.as_str()].iter().chain(kind.aliases()).map(runtime).collect());
    }
    families.into()
}

/// Memory and logs are in megabytes and times in milliseconds, as in an action's limits.
fn user_limits(limits: &LimitsSection, ceilings: Ceilings, own: &Limits) -> Value {
    let within = |limit, most: u64| own.get(limit).map_or(most, |own| own.min(most));
    json!({
        "allowedKinds": Kind::ALL,
        "invocationsPerMinute": within(Limit::InvocationsPerMinute, NO_THROTTLE),
        "concurrentInvocations": within(Limit::ConcurrentInvocations, NO_THROTTLE),
        "maxActionInstances": within(Limit::ConcurrentInvocations, NO_THROTTLE),
        "firesPerMinute": within(Limit::FiresPerMinute, NO_THROTTLE),
        "storeActivations": true,
        "minActionMemory": limits.memory_min_mb,
        "maxActionMemory": within(Limit::ActionMemory, ceilings.memory_mb),
        "minActionTimeout": 100,
        "maxActionTimeout": within(Limit::ActionTimeout, ceilings.timeout_ms),
        "minActionConcurrency": 1,
        "maxActionConcurrency": within(Limit::ActionConcurrency, limits.concurrency_max.into()),
        "minActionLogs": 0,
        "maxActionLogs": 10,
        "maxParameterSize": limits.payload_max.bytes(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_the_configured_ones_in_openwhisks_units() {
        let limits = LimitsSection::default();
        let about = description(&limits, Ceilings::defaults(0));
        assert_eq!(about["limits"]["max_action_memory"], 536_870_912);
        assert_eq!(about["limits"]["max_action_duration"], 3_600_000);
        assert_eq!(about["runtimes"]["nodejs"][0]["kind"], "nodejs:20");
        let limits = user_limits(&limits, Ceilings::defaults(0), &Limits::default());
        assert_eq!(limits["maxActionMemory"], 512);
        assert_eq!(limits["allowedKinds"].as_array().map(Vec::len), Some(Kind::ALL.len()));
    }
}
