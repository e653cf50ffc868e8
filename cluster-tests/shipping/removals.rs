//! Updates say what they remove, and deletions what still refers to the deleted entity.

use super::User;
use crate::support::{Hosts, Mesh, Plan, expect_words};

/// Runs each line, which must succeed, and compares all of its standard error.
#[track_caller]
fn expect_remarks(user: &User, lines: &[(&str, &[&str])]) {
    for (line, expected) in lines {
        let said = user.types(0, &format!("embermesh {line} 2>&1 >/dev/null </dev/null"));
        assert_eq!(Vec::from_iter(said.lines()), *expected, "{line}");
    }
}

fn prepare(user: &User, lines: &[&str]) {
    lines.iter().for_each(|line| drop(user.types(0, &format!("echo hush | embermesh {line}"))));
}

#[test]
fn each_way_to_change_an_action_names_the_secret_that_it_removes() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    prepare(&user, &["secret set DB", "secret set MAIL", "deploy builtin:echo --secret DB", "export first"]);
    let db = "note: removed secret DB from action echo; --secret sets the whole list";
    expect_remarks(
        &user,
        &[
            ("deploy builtin:echo --secret MAIL", &[db]),
            ("deploy builtin:echo --secret MAIL", &[]),
            ("deploy builtin:echo --secret MAIL,DB", &[]),
            ("action update echo --memory 128", &[]),
            ("action update echo --secret MAIL -o json", &[db]),
            ("action update echo --secret DB,MAIL", &[]),
            ("action rollback echo 0.0.2", &[db]),
            (
                "import first --overwrite",
                &[
                    "warning: this replaces action guest/echo",
                    "note: removed secret MAIL from action guest/echo; --secret sets the whole list",
                ],
            ),
        ],
    );
    let said = user.types(0, "echo hush-2 | embermesh secret set DB");
    assert!(said.contains("note: removed the value that was set at 2") && !said.contains("hush"), "{said}");
    assert!(!user.types(0, "echo hush | embermesh secret set NEW").contains("removed"));
}

#[test]
fn an_update_of_an_action_names_each_sort_of_setting_that_it_removes_but_no_secret_value() {
    let mesh = Plan::nodes(1).set("EMBERMESH_NODE_LABELS", "a=1,b=1").start();
    let user = User::of(&mesh);
    prepare(
        &user,
        &[
            "action create a builtin:echo",
            "action create b builtin:echo",
            "action create both --sequence a,b",
            "deploy builtin:echo -p key hush --env KEY hush --require a=1 --prefer a=1 --on-failure a --instances 2 \
             --web true --web-secure hush",
        ],
    );
    expect_remarks(
        &user,
        &[
            (
                "deploy builtin:echo -p other 1 --env OTHER 1 --require b=1 --prefer none --on-failure b \
                 --instances none --web-secure false",
                &[
                    "note: removed annotation require-whisk-auth from action echo",
                    "note: removed failure handler a from action echo",
                    "note: removed limit instances=2 from action echo",
                    "note: removed parameter key from action echo; --param sets the whole list",
                    "note: removed preferred label a=1 from action echo",
                    "note: removed required label a=1 from action echo; --require sets the whole list",
                    "note: removed variable KEY from action echo; --env sets the whole list",
                ],
            ),
            ("action update echo --web false", &["note: removed annotations final, web-export from action echo"]),
            (
                "action update both --sequence b",
                &["note: removed component /guest/a from action both; --sequence sets the whole list"],
            ),
        ],
    );
}

#[test]
#[ignore = "needs Python"]
fn a_deployment_names_the_hosts_that_a_service_loses_and_the_callers_that_a_function_loses() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("web/index.html", "");
    prepare(&user, &["action create web builtin:echo", "action create old --sequence web"]);
    let first = user.types(0, "embermesh deploy web --run 'python3 -m http.server $PORT' --host a.example --ready /");
    expect_words(&first, &["action web is now a service, but these still refer to it: sequence guest/old"]);
    let second = user.types(0, "embermesh deploy web --host b.example --ready none");
    expect_words(&second, &["removed host a.example from action web", "removed setting ready=/ from action web"]);
    assert!(!second.contains("now a service"), "{second}");
    assert!(!user.types(0, "embermesh limits set guest --domains example").contains("warning"));
    let narrowed = user.types(0, "embermesh limits set guest --domains a.example");
    expect_words(&narrowed, &["removed domain example", "not served: b.example of service web"]);
}

#[test]
fn updates_of_all_other_entities_name_what_they_remove() {
    let mesh = Plan::nodes(1).set("EMBERMESH_NODE_LABELS", "a=1,b=1").start();
    let user = User::of(&mesh);
    prepare(
        &user,
        &[
            "action create a builtin:echo",
            "action create b builtin:echo",
            "package create p",
            "package bind p q -p key hush -a note hush",
            "trigger create t -p key hush",
            "rule create r t a",
            "schedule create s a --cron '0 3 1 1 *' --stop '2999-01-01 00:00' -p key hush",
            "limits set shop --containers 5 --weight 2 --require a=1 --domains a.example",
        ],
    );
    expect_remarks(
        &user,
        &[
            (
                "package update q -p other 1 -a other 1",
                &[
                    "note: removed annotation note from package q",
                    "note: removed parameter key from package q; --param sets the whole list",
                ],
            ),
            (
                "trigger update t -p other 1",
                &["note: removed parameter key from trigger t; --param sets the whole list"],
            ),
            ("trigger update t -p other 2", &[]),
            ("rule update r t b", &["note: removed action guest/a from rule r"]),
            ("schedule update s --overlap run", &[]),
            (
                "schedule update s b --every 1000h --stop none -p other 1",
                &[
                    "note: removed parameter key from schedule s; --param sets the whole list",
                    "note: removed settings cron=0 3 1 1 *, stop=2999-01-01 00:00 from schedule s",
                    "note: removed target /guest/a from schedule s",
                ],
            ),
            (
                "limits set shop --weight none --containers 6 --require b=1 --domains b.example",
                &[
                    "note: removed domain a.example from namespace shop; --domains sets the whole list",
                    "note: removed limit weight=2 from namespace shop",
                    "note: removed required label a=1 from namespace shop; --require sets the whole list",
                ],
            ),
        ],
    );
    expect_words(&user.types(0, "embermesh limits clear shop"), &["removed limit containers=6", "label b=1"]);
}

#[test]
fn a_context_names_the_addresses_and_the_key_that_it_loses_but_not_the_keys_secret() {
    let mesh = Mesh::of(1);
    expect_remarks(
        &User::without_api(&mesh),
        &[
            ("context set c --api 127.0.0.1:1,127.0.0.1:2 --auth first:hush", &[]),
            (
                "context set c --api 127.0.0.1:2 --auth second:hush",
                &[
                    "note: removed key first from context c",
                    "note: removed node 127.0.0.1:1 from context c; --api sets the whole list",
                ],
            ),
            ("context delete c", &["note: context c was in use, so commands now go to this host's node"]),
        ],
    );
}

#[test]
fn a_deletion_names_all_that_still_refers_to_the_entity() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    prepare(
        &user,
        &[
            "package create p --shared yes",
            "package bind p q",
            "package bind /guest/p /shop/lent",
            "action create p/f builtin:echo",
            "action create p/g builtin:echo",
            "action create p/unused builtin:echo",
            "action create twice --sequence p/f,p/f",
            "action create bound --sequence q/f,q/g",
            "action create fragile builtin:echo --on-failure p/f",
            "trigger create t",
            "rule create r t p/f",
            "schedule create calls p/f --at '2999-01-01 00:00'",
            "schedule create fires t --at '2999-01-01 00:00'",
        ],
    );
    let warning = |news: &str, referrers: &str| format!("warning: {news}, but these still refer to it: {referrers}");
    let callers = "sequence guest/bound, sequence guest/twice, --on-failure of action guest/fragile";
    expect_remarks(
        &user,
        &[
            ("action delete p/unused", &[]),
            (
                "action delete p/f -o json",
                &[&warning("action p/f is deleted", &format!("{callers}, rule guest/r, schedule guest/calls"))],
            ),
            ("trigger delete t", &[&warning("trigger t is deleted", "rule guest/r, schedule guest/fires")]),
            ("rule delete r", &[]),
            ("schedule delete calls", &[]),
            (
                "package update p --shared no",
                &[
                    "note: removed settings publish, shared from package p",
                    &warning("package p is no longer shared", "binding shop/lent"),
                ],
            ),
            (
                "package delete p --force",
                &[
                    "note: removed action g from package p",
                    &warning("package p is deleted", &format!("{callers}, binding guest/q, binding shop/lent")),
                ],
            ),
            ("package delete q --force", &[&warning("package q is deleted", "sequence guest/bound")]),
        ],
    );
}

#[test]
#[ignore = "needs root"]
fn a_member_names_the_labels_that_it_loses_and_a_team_learns_no_names_of_other_teams() {
    let hosts = Hosts::new(1);
    let [a] = crate::secure::members(&hosts);
    assert!(!a.sh("embermesh init --label gpu=a10 2>&1").contains("removed"));
    expect_words(&a.sh("embermesh init --label disk=ssd 2>&1"), &["note: removed label gpu=a10 from"]);

    let made = a.json(&["key", "create", "shop"]);
    let [key, pin] = ["key", "ca_pin"].map(|field| made[field].as_str().unwrap());
    a.sh("embermesh package create /shop/p --shared yes && embermesh package bind /shop/p /bank/private");
    let team = format!("--api {} --auth {key} --ca {pin}", a.api_addr());
    let said = a.sh(&format!("embermesh package delete p {team} 2>&1"));
    assert!(said.contains("refer to it: 1 in other namespaces") && !said.contains("bank"), "{said}");

    a.sh(&format!("embermesh context set team {team} && embermesh context use"));
    expect_words(&a.sh(&format!("embermesh key revoke {key} 2>&1")), &["still refer to it: context team"]);
}
