//! Containers that leak files or threads.

use serde_json::json;

use crate::support::{Agent, Plan, expect_words, until};

const LEAKS: &str = "import tempfile, threading
threading.stack_size(1 << 16)
kept = []
def main(args):
    if 'mb' in args:
        kept.append(getattr(tempfile, args['kind'])(buffering=0))
        kept[-1].write(bytes(args['mb'] << 20))
    for _ in range(args.get('threads', 0)):
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    threading.Event().wait(args.get('seconds', 0))
    return {}
";

fn create(agent: &Agent) {
    agent.create("leak", &json!({"exec": {"kind": "python:3", "code": LEAKS}}));
}

#[test]
#[ignore = "needs Python"]
fn a_container_ends_with_the_reason_once_its_named_and_deleted_files_outgrow_the_bound() {
    let mesh = Plan::nodes(1).set("EMBERMESH_ENGINE_FILES", "10MiB").start();
    create(&mesh[1]);
    mesh[1].run("leak", &json!({"mb": 6, "kind": "NamedTemporaryFile"}));
    until("its files are shown", || mesh[1].containers()[0]["files_mb"] == 6);
    let ended = mesh[1].invoke("leak", &json!({"mb": 6, "kind": "TemporaryFile", "seconds": 50}));
    expect_words(ended.error(), &["its files take", "limit of 10 MiB (engine.files)"]);
    mesh[1].run("leak", &json!({}));
}

#[test]
#[ignore = "needs Python"]
fn a_container_gets_no_more_threads_than_its_bound() {
    let mesh = Plan::nodes(1).set("EMBERMESH_ENGINE_TASKS", "64").start();
    create(&mesh[1]);
    mesh[1].run("leak", &json!({"threads": 40}));
    expect_words(mesh[1].invoke("leak", &json!({"threads": 40, "seconds": 50})).error(), &["thread"]);
}
