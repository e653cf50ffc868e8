//! `deploy`, `action history` and `action rollback`.

use std::thread;

use serde_json::json;

use super::User;
use crate::support::closed_loop::ClosedLoop;
use crate::support::{Background, Mesh, Plan, expect_words, soon, until};

fn code(number: u64) -> String {
    format!(
        "import os\ndef main(args):\n    return {{'code': {number}, 'version': os.environ['__OW_ACTION_VERSION']}}\n"
    )
}

/// Saves code that loads only once the file `go` exists.
fn save_slow_code(user: &User) {
    user.saves(
        "f.py",
        &format!(
            "import os, time\nwhile not os.path.exists({:?}): time.sleep(0.02)\n{}",
            user.home.join("go"),
            code(2)
        ),
    );
}

/// The number of the node whose trial loads its code.
fn trying(mesh: &Mesh) -> usize {
    let tries = |n: &usize| mesh[*n].containers().iter().any(|c| c["state"] == "initializing");
    soon("a trial runs", || (1..=mesh.agents.len()).find(tries))
}

#[test]
#[ignore = "needs Python and Node.js"]
fn code_that_does_not_load_is_told_with_file_and_line_and_good_code_is_warm_at_once_at_another_node() {
    // Adverts come too late to help.
    let mesh = Plan::nodes(2).set("EMBERMESH_GOSSIP_INTERVAL", "300ms").set("EMBERMESH_PROTOCOL_WINDOW", "1s").start();
    let user = User::of(&mesh);
    for (number, said) in [
        (1, "created action guest/f (version 0.0.1, started on n1)\n"),
        (2, "updated action guest/f (version 0.0.2, started on n1)\n  code\n"),
    ] {
        user.saves("f.py", &code(number));
        assert_eq!(user.types(0, "embermesh deploy f.py"), said);
        let ran = mesh[2].run("f", &json!({}));
        assert_eq!(
            (ran.number("code"), ran.annotation("node"), ran.annotation("coldStart")),
            (number, json!("n1"), json!(null))
        );
    }
    assert_eq!(user.types(0, "embermesh deploy f.py --api $n2"), "unchanged action guest/f (version 0.0.2)\n");
    for (file, broken, words) in [
        ("f.py", "import os\ndef main(:\n", ["f.py", "line 2", "SyntaxError"]),
        ("f.py", "\nimport nowhere\n", ["File \"f.py\"", "line 2", "nowhere"]),
        ("f.js", "\nfunction main(} {\n", ["f.js:2", "is not deployed", "SyntaxError"]),
        ("f.js", "\nrequire('nowhere');\n", ["f.js:2", "is not deployed", "nowhere"]),
    ] {
        user.saves(file, broken);
        expect_words(&user.types(1, &format!("embermesh deploy {file}")), &words);
        assert_eq!(mesh[1].run("f", &json!({})).text("version"), "0.0.2");
    }
    until("the failed trials are gone", || mesh[1].containers().iter().all(|c| c["action"] == "f"));
}

#[test]
#[ignore = "needs Python"]
fn under_load_no_change_fails_a_call_and_a_rollback_holds_after_its_author_was_killed() {
    let mut mesh = Mesh::of(3);
    let user = User::of(&mesh);
    user.saves("f.py", &code(1));
    user.types(0, "embermesh deploy f.py -p a 1");
    let load = ClosedLoop::new(&mesh, &["f"], json!({}));
    let calls = load.run(|| {
        for (number, line) in [(2, "deploy f.py -m 128 -p a 2"), (3, "action update f f.py"), (0, "action rollback f")]
        {
            load.goes_on(20);
            user.saves("f.py", &code(number));
            user.types(0, &format!("embermesh {line}"));
        }
        until("all nodes have gone back", || {
            mesh.agents.iter().all(|node| node.run("f", &json!({})).number("code") == 2)
        });
    });
    let history = mesh[2].get("/mesh/v1/namespaces/_/history/f").expect(200);
    for (ran, _) in calls {
        assert_eq!((ran.status, &ran.record["version"]), (200, &ran.result["version"]), "{ran:?}");
        let revision =
            history["revisions"].as_array().unwrap().iter().find(|it| it["version"] == ran.result["version"]);
        assert_eq!(ran.annotation("revision"), revision.unwrap()["revision"]);
    }
    mesh.agent(1).kill();
    expect_words(
        &user.types(0, "embermesh --api $n2 action rollback f 0.0.1"),
        &["0.0.5", "memory 128 → 256", "parameter a"],
    );
    mesh.rejoin(1);
    let user = User::of(&mesh);
    until("the rollback holds everywhere", || {
        mesh.agents.iter().all(|node| node.invoke("f", &json!({})).result["code"] == 1)
    });
    assert_eq!(user.types(0, "embermesh action history f").lines().filter(|line| line.contains(" host ")).count(), 5);
    assert_eq!(
        user.types(0, "embermesh action get f --code; embermesh action get f --code --version 0.0.3"),
        code(1) + &code(3)
    );
    expect_words(&user.types(3, "embermesh action rollback f 7"), &["`7`", "action history"]);
}

#[test]
#[ignore = "needs Python"]
fn a_trial_moves_on_when_its_node_is_killed_and_yields_to_a_change_made_meanwhile() {
    let mut mesh = Plan::nodes(3).memory_of(1, "0").start();
    let user = User::of(&mesh);
    save_slow_code(&user);
    thread::scope(|scope| {
        scope.spawn(|| expect_words(&user.types(4, "embermesh deploy f.py"), &["changed by somebody else"]));
        trying(&mesh);
        mesh[1].create_builtin("f", "echo", 1);
        user.saves("go", "");
    });
    user.types(0, "rm go");
    thread::scope(|scope| {
        let deployment = scope.spawn(|| user.types(0, "embermesh deploy f.py"));
        let killed = trying(&mesh);
        assert_eq!(mesh[1].run("f", &json!({})).record["version"], "0.0.1");
        mesh.agent(killed).kill();
        user.saves("go", "");
        expect_words(&deployment.join().unwrap(), &[&format!("started on n{}", 5 - killed)]);
    });
    assert_eq!(mesh[1].run("f", &json!({})).number("code"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_node_that_is_killed_during_its_deployment_comes_back_with_the_old_revision() {
    let mut mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.types(0, "embermesh deploy builtin:echo --name f");
    save_slow_code(&user);
    thread::scope(|scope| {
        scope.spawn(|| user.types(5, "embermesh deploy f.py"));
        trying(&mesh);
        mesh.agent(1).kill_and_restart();
    });
    assert_eq!(mesh[1].run("f", &json!({})).record["version"], "0.0.1");
}

#[test]
fn a_trial_gets_its_turn_where_the_old_revision_fills_the_node_or_the_namespaces_limit() {
    for (memory, containers) in [("256MiB", "none"), ("1GiB", "1")] {
        let mesh = Plan::nodes(1).memory(memory).start();
        let user = User::of(&mesh);
        user.types(
            0,
            &format!("embermesh limits set guest --containers {containers} && embermesh deploy builtin:sleep"),
        );
        let load = ClosedLoop::new(&mesh, &["sleep"; 3], json!({"ms": 20}));
        let calls = load.run(|| {
            load.goes_on(5);
            expect_words(&user.types(0, "embermesh deploy builtin:sleep -t 5s"), &["timeout 60000 → 5000"]);
            load.goes_on(5);
        });
        calls.iter().for_each(|(ran, _)| assert_eq!(ran.status, 200, "{ran:?}"));
    }
}

#[test]
#[ignore = "needs Python"]
fn a_watched_folder_is_deployed_after_each_save_also_after_a_broken_one() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/.env", "A=1");
    user.saves("f/__main__.py", &code(1));
    user.saves("log", "");
    let _watch = Background::start(&mut user.shell("cd f; exec embermesh deploy . --watch > ../log 2>&1"));
    let says = |words: &str| until(words, || std::fs::read_to_string(user.home.join("log")).unwrap().contains(words));
    says("left out what may hold secrets: .env;");
    says("created");
    user.saves("f/__main__.py", "def main(:");
    says("SyntaxError");
    user.saves("f/__main__.py", &code(2));
    says("updated action guest/f (version 0.0.2");
    assert_eq!(mesh[1].run("f", &json!({})).number("code"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_trial_that_hangs_in_the_only_place_gives_it_back_to_the_old_revision() {
    let mesh = Plan::nodes(1).memory("256MiB").start();
    let user = User::of(&mesh);
    mesh[1].create_builtin("f", "echo", 1);
    save_slow_code(&user);
    thread::scope(|scope| {
        scope.spawn(|| expect_words(&user.types(5, "embermesh deploy f.py -m 256"), &["needed the room"]));
        trying(&mesh);
        assert_eq!(mesh[1].run("f", &json!({})).record["version"], "0.0.1");
    });
}
