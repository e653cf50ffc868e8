//! What actions may hold, what they are told when they want more, and where their use is shown.

use serde_json::{Value, json};

use crate::support::{Agent, Mesh, Plan};

#[test]
#[ignore = "needs Python"]
fn a_python_action_that_wants_too_much_is_told_its_use_its_limit_and_the_option() {
    let mesh = Mesh::of(1);
    let hold = "import time\ndef hold(mb):\n  held = b'x' * (mb << 20)\n  time.sleep(30)\n";
    create(&mesh[1], "runs", "python:3", &format!("{hold}def main(args):\n  hold(args['mb'])\n"));
    create(&mesh[1], "loads", "python:3", &format!("{hold}hold(200)\n"));
    expect_told(&mesh[1], "runs", &json!({"mb": 1_u64 << 40}), "MemoryError");
    expect_told(&mesh[1], "runs", &json!({"mb": 200}), "out of memory");
    expect_told(&mesh[1], "loads", &json!({}), "out of memory");
}

#[test]
#[ignore = "needs Node.js"]
fn nodejs_collects_its_garbage_within_the_limit_and_a_full_heap_is_told() {
    let mesh = Mesh::of(1);
    let code = "exports.main = ({keep}) => {
        const kept = [];
        for (let n = 0; n < 600; n++) kept[n % keep] = new Array(1 << 17).fill(n + 0.5);
        return {kept: kept.length, heap_mb: require('v8').getHeapStatistics().heap_size_limit >>> 20};
    };";
    create(&mesh[1], "heap", "nodejs:default", code);
    let ran = mesh[1].run("heap", &json!({"keep": 20}));
    assert!(ran.number("kept") == 20 && (100..128).contains(&ran.number("heap_mb")), "{ran:?}");
    expect_told(&mesh[1], "heap", &json!({"keep": 600}), "");
}

#[test]
fn records_and_containers_show_what_a_container_holds_also_for_a_leased_run() {
    let mesh = Plan::nodes(2).memory_of(2, "128MiB").start();
    mesh[1].create("small", &json!({"exec": {"kind": "builtin:1", "main": "echo"}, "limits": {"memory": 256}}));
    let is_small = |mb: &Value| mb.as_u64().is_some_and(|mb| (1..=12).contains(&mb));
    for node in [1, 2] {
        let used = mesh[node].run("small", &json!({})).annotation("memoryUsed");
        assert!(is_small(&used), "{used} at n{node}");
    }
    let container = &mesh[1].containers()[0];
    assert!(is_small(&container["memory_used_mb"]) && container["memory_mb"] == 256, "{container}");
}

fn create(agent: &Agent, name: &str, kind: &str, code: &str) {
    agent.create(name, &json!({"exec": {"kind": kind, "code": code, "binary": false}, "limits": {"memory": 128}}));
}

fn expect_told(agent: &Agent, action: &str, params: &Value, cause: &str) {
    let ran = agent.invoke(action, params);
    let error = ran.error();
    let names_use = error.contains(" MB in use") || error.contains(" MB resident");
    assert!(names_use && error.contains(cause) && error.contains("128 MB: raise it with --memory"), "{error}");
}
