//! The scenarios `first` and `interpreters`: first calls and warm calls of Python and Node.js functions.

use std::time::Duration;

use anyhow::ensure;
use embermesh_engine::http::Address;
use futures::future::try_join_all;
use serde_json::json;
use tokio::time::sleep;

use super::load::{BLOCKING, Load, Target, client};
use super::report::{Limit, Row};
use crate::lab::local_mesh::LocalNode;
use crate::lab::local_mesh::interpreter::{NODEJS, PYTHON};
use crate::lab::samples::Samples;

/// Single first calls beside the interpreter's own start, and then two bursts. The second has the cells that started
/// within `pause`.
pub(super) async fn first_calls(node: &LocalNode, burst: u32, pause: Duration) -> anyhow::Result<Vec<Row>> {
    let (mut singles, mut rows) = (Vec::new(), Vec::new());
    for interpreter in [PYTHON, NODEJS] {
        let Some([first, bare]) = interpreter.first_calls(node, burst).await? else { continue };
        let limit = Limit::Latency { p50_us: bare.in_us().p50, of: "the interpreter's start" };
        singles.push((interpreter, Row::of_calls(interpreter.kind, &first, Some(limit))));
    }
    ensure!(!singles.is_empty(), "neither `python3` nor `node` is on PATH: install one");
    for (interpreter, single) in singles {
        rows.push(single);
        for row in ["  at once", "  at once again"] {
            let names = Vec::from_iter((0..burst).map(|n| format!("burst-{}-{n}", rows.len())));
            let (action, params, mut samples) = (interpreter.action(), json!({}), Samples::default());
            for name in &names {
                node.put(name, &action).await?;
            }
            sleep(pause).await;
            let calls = try_join_all(names.iter().map(|name| node.invoke(name, &params))).await?;
            calls.iter().for_each(|ran| samples.add(ran.took));
            rows.push(Row::of_burst(row, burst, &samples));
            for name in &names {
                node.delete(name).await?;
            }
        }
    }
    Ok(rows)
}

/// No-ops beside a built-in one, which needs no interpreter.
pub(super) async fn warm_calls(node: &LocalNode, loads: impl Iterator<Item = Load>) -> anyhow::Result<Vec<Row>> {
    let mut functions = vec![("built-in", json!({"kind": "builtin:1", "main": "echo"}))];
    for (name, interpreter, code) in [
        ("python", PYTHON, "def main(args): return args"),
        ("async-python", PYTHON, "async def main(args): return args"),
        ("nodejs", NODEJS, "exports.main = (args) => args"),
    ] {
        functions.extend(interpreter.program().await.map(|_| (name, json!({"kind": interpreter.kind, "code": code}))));
    }
    let mut targets = Vec::new();
    for (name, exec) in functions {
        node.put(name, &json!({"exec": exec, "limits": {"concurrency": 500}})).await?;
        let path = format!("/api/v1/namespaces/_/actions/{name}{BLOCKING}");
        node.client.post(&path, &json!({})).await?;
        targets.push((name, Target { client: client(Address::Tcp(node.api)), path, body: "{}".into() }));
    }
    let mut rows = Vec::new();
    for load in loads {
        let mut limit = None;
        for (name, target) in &targets {
            let measured = load.drive(&async |_| target.call().await).await;
            let reached = Limit::Rate { per_second: measured.per_second, of: name };
            rows.push(Row::of_load(name, 1, load, measured, limit));
            limit = limit.or(Some(reached));
        }
    }
    Ok(rows)
}
