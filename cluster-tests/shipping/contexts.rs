//! Commands that outlive a node, and settings that differ.

use std::thread;

use nix::sys::signal::Signal;
use serde_json::json;

use super::User;
use crate::support::{Gate, Hosts, Mesh, Plan, expect_words, soon, until};

const LEARN: &str = "embermesh action list && embermesh context list -o json";

#[test]
fn a_context_learns_the_other_nodes_and_goes_on_to_them_unless_the_call_may_have_run() {
    let mut mesh = Mesh::of(2);
    let (user, gate) = (User::without_api(&mesh), Gate::of(&mesh, "gated", json!({})));
    user.types(0, "embermesh context set test --api $n1 && embermesh action create echo builtin:echo");
    until("n2 is learned", || user.types(0, LEARN).contains(&mesh[2].settings.api.to_string()));
    assert_eq!(user.types(0, "stat -c %a .config/embermesh/contexts.toml"), "600\n");
    expect_words(&user.types(2, "embermesh leave"), &["--node"]);
    expect_words(&user.types(2, "embermesh members --context tset"), &["no context `tset`"]);

    user.types(0, "embermesh drain --node n1 && embermesh invoke echo && embermesh undrain --node n1");
    let listed = user.types(0, "EMBERMESH_API=$n1 EMBERMESH_AUTH=its-key:x embermesh context set other --api $n2");
    assert!(!listed.contains("its-key"), "{listed}");
    gate.shut();
    thread::scope(|scope| {
        scope.spawn(|| expect_words(&user.types(5, "embermesh invoke gated"), &["may have taken effect"]));
        until("the call runs", || mesh[1].status()["running"] == 1);
        mesh[1].signal(Signal::SIGSTOP);
        expect_words(&user.types(0, "embermesh invoke echo"), &["note: no answer from"]);
        mesh.agent(1).kill();
    });
    assert!(mesh[2].containers().iter().all(|container| container["action"] != "gated"));
    user.types(0, "embermesh invoke echo && embermesh invoke echo --api $n1,$n2");
    user.types(5, "embermesh invoke echo --api $n1");
}

#[test]
#[ignore = "needs root"]
fn a_context_carries_a_teams_key_and_the_ca_to_a_node_that_it_has_learned() {
    let hosts = Hosts::new(3);
    let ([a, b], laptop) = (crate::secure::members(&hosts), &hosts.all()[2]);
    let made = a.json(&["key", "create", "shop"]);
    let [key, pin] = ["key", "ca_pin"].map(|field| made[field].as_str().unwrap());
    let listed =
        laptop.sh(&format!("EMBERMESH_AUTH={key} embermesh context set prod --api {} --ca {pin}", a.api_addr()));
    laptop.ok(&["deploy", "builtin:echo"]);
    until("the other is learned", || laptop.sh(LEARN).contains(&b.api_addr().to_string()));
    a.signal("KILL");
    let (id, secret) = key.split_once(':').unwrap();
    assert!(laptop.ok(&["action", "history", "echo"]).contains(id) && !listed.contains(secret));
    laptop.fails(6, &["secret", "list", "--namespace", "guest"]);
}

#[test]
fn status_and_doctor_name_the_settings_that_differ() {
    let mesh = Plan::nodes(2)
        .each(|node| if node.id == "n2" { node.set("EMBERMESH_LIMITS_TIMEOUT_MAX", "1m") } else { node })
        .start();
    for command in ["status", "doctor"] {
        let line = format!("embermesh {command} 2>&1 | sed -n '/ differs: /p'");
        let said =
            soon("the peer answers in time", || Some(User::of(&mesh).types(0, &line)).filter(|said| !said.is_empty()));
        assert!(
            said.lines().count() == 1 && said.ends_with("limits.timeout_max differs: 1h on n1; 1m on n2\n"),
            "{said}"
        );
    }
}

#[test]
fn an_agent_starts_in_a_shell_that_names_a_context() {
    let mesh = Plan::nodes(1).set("EMBERMESH_CONTEXT", "prod").start();
    assert_eq!(mesh[1].status()["node_id"], "n1");
}
