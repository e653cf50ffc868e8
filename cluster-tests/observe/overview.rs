//! The overview's figures, `top`, and the demo's live mesh.

use std::process::Command;

use embermesh_types::overview::Overview;
use serde_json::json;

use super::{builtin, create, says, with_front_door};
use crate::support::agent::BINARY;
use crate::support::{Background, Plan, expect_words, soon, until};

#[test]
fn the_overview_adds_up_all_nodes_and_says_which_function_is_slow_fails_or_is_refused() {
    let mesh = Plan::nodes(2).set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "10m").start();
    ["cpu", "echo", "fail", "sleep"].into_iter().for_each(|name| create(&mesh, name, builtin(name)));
    for (at, name) in [(2, "sleep"), (1, "echo"), (1, "echo"), (2, "echo"), (2, "fail")] {
        mesh[at].invoke(name, &json!({"ms": 3000}));
    }
    says(&mesh[1], 0, "limits set guest --queued-bytes 1KiB --containers 7");
    assert_eq!(mesh[1].post("/api/v1/namespaces/_/actions/cpu", &json!({"pad": "x".repeat(2000)})).status, 429);
    let read = |query: &str| -> Overview {
        serde_json::from_value(mesh[1].get(&format!("/mesh/v1/overview?{query}")).expect(200)).unwrap()
    };
    let first = |sort| read(&format!("sort={sort}")).functions.remove(0).name;
    assert_eq!(["rate", "p99", "failed", "refused"].map(first), ["echo", "sleep", "fail", "cpu"]);
    let Overview { total, starts_saved, namespaces, .. } = read("");
    assert_eq!([total.calls.local, total.calls.leased, total.calls.cold, starts_saved], [1, 1, 3, 1]);
    assert_eq!(read("limit=1").failing, ["guest/cpu", "guest/fail"]);
    assert_eq!(total.calls.refusal_reasons["queued_bytes"], 1);
    assert_eq!([namespaces["guest"].used["containers"], namespaces["guest"].limits["containers"]], [3, 7]);
    assert_eq!(
        ["node=n2", "action=echo&node=n1", "namespace=shop"].map(|scope| read(scope).total.calls.ended),
        [3, 2, 0]
    );
    let page = read("filter=P&sort=name&skip=1");
    assert_eq!((page.function_count, &*page.functions[0].name), (2, "sleep"));
    expect_words(&mesh[1].get("/mesh/v1/overview?sort=slow").refusal(400), &["`slow`", "p99"]);
    expect_words(&says(&mesh[2], 0, "top"), &["1 failed, 1 refused", "guest/sleep"]);
}

#[test]
#[ignore = "needs tmux"]
fn top_leads_from_a_function_to_its_log_and_from_a_node_to_its_containers() {
    let (mut mesh, folder) = (with_front_door().start(), tempfile::tempdir().unwrap());
    ["echo", "fail"].into_iter().for_each(|name| create(&mesh, name, builtin(name)));
    mesh[2].run("echo", &json!({}));
    mesh[2].invoke("fail", &json!({"log": "\u{1b}[2Jplain"}));
    let tmux = || {
        let mut tmux = Command::new("tmux");
        tmux.args(["-f", "/dev/null", "-S"]).arg(folder.path().join("socket"));
        tmux
    };
    let top = format!("timeout --foreground 300 {BINARY} top --api {}", mesh[2].settings.api);
    assert!(tmux().args(["new", "-d", "-x", "80", "-y", "40", &top]).status().unwrap().success());
    // As one line, because text may wrap anywhere.
    let screen = || {
        let lines = String::from_utf8(tmux().args(["capture-pane", "-p"]).output().unwrap().stdout).unwrap();
        Vec::from_iter(lines.split_whitespace()).join(" ")
    };
    let after = |keys: &[&str], shown: &[&str]| {
        tmux().arg("send-keys").args(keys).status().unwrap();
        until(&format!("it shows {shown:?} in this order"), || {
            let screen = screen();
            let places = shown.iter().map(|text| screen.find(text));
            [Some(0)].into_iter().chain(places).is_sorted()
        });
    };
    after(&[""], &["FAILING guest/fail", "Triggers", "guest/echo", "failing"]);
    after(&["sss"], &["failing", "guest/echo", "CONTAINERS 1", "sort: failed"]);
    after(&["Enter"], &["action guest/fail", "application error"]);
    after(&["Enter"], &["told to fail", "[2Jplain"]);
    after(&["Left", "Left", "Tab", "/n1", "Enter"], &["NODE", "live", "/ filter n1"]);
    assert!(!screen().contains("n2"));
    after(&["Enter"], &["node n1", "WHY IT IS STILL HERE", "guest/echo"]);
    until("a reason is there to its end", || screen().matches("or sooner if memory is short.").count() == 2);
    mesh.agent(2).kill();
    after(&[""], &["NOT UP TO DATE"]);
    after(&["q"], &[]);
    until("it has ended", || screen().is_empty());
}

#[test]
fn the_demos_live_mesh_shows_leases_vetoes_and_evictions_until_it_is_ended() {
    let mut demo = Background::start(Command::new(BINARY).args(["demo", "--ui"]));
    let api = demo.first_line().replace("/ui/", "");
    let top = || Command::new(BINARY).args(["top", "-o", "json", "--api", &api]).output().unwrap();
    let mut unseen = vec!["holder", "intent_vetoed", "container_evicted"];
    soon("all are seen", || {
        let shown = String::from_utf8(top().stdout).unwrap();
        unseen.retain(|word| !shown.contains(word));
        unseen.is_empty().then_some(())
    });
    drop(demo);
    assert_eq!(top().status.code(), Some(5));
}
