//! Secrets in a secured mesh.

use serde_json::json;

use crate::support::{Host, Hosts, expect_words, until};

/// It answers with the value backwards, so that any sight of the value is a leak.
const CODE: &str = "import os\ndef main(args): return {\"seen\": os.environ[\"TOKEN\"][::-1]}";

fn sees(host: &Host, value: &str) -> bool {
    let result = serde_json::from_slice(&host.run(&["invoke", "f", "--result"]).stdout).unwrap_or(json!({}));
    result["seen"] == value.chars().rev().collect::<String>()
}

#[test]
#[ignore = "needs root and Python"]
fn a_secret_reaches_its_actions_at_all_nodes_through_kills_and_is_in_no_answer_and_no_file() {
    let hosts = Hosts::new(2);
    let [a, b] = crate::secure::members(&hosts);
    a.sh(&format!("echo '{CODE}' > f.py"));
    expect_words(&a.fails(1, &["deploy", "f.py", "--secret", "TOKEN=db"]), &["embermesh secret set db"]);
    let mut shown = a.fails(2, &["secret", "set", "db", "hush-0"]);
    shown += &a.sh("echo hush-1 | embermesh secret set db && embermesh deploy f.py --secret TOKEN=db");
    assert!(sees(a, "hush-1") && sees(b, "hush-1"));
    b.sh(r"printf '\357\273\277hush-2\r\n' | embermesh secret set db");
    until("the old container is retired", || sees(a, "hush-2") && sees(b, "hush-2"));

    let kill = |host: &Host| {
        host.signal("KILL");
        host.wait_for_exit();
    };
    kill(b);
    a.sh("echo hush-3 | embermesh secret set db");
    kill(a);
    a.start();
    until("a node reads the secret from its disk", || sees(a, "hush-3"));
    b.start();
    until("the other catches up", || b.json(&["secret", "list"]) == a.json(&["secret", "list"]) && sees(b, "hush-3"));

    a.sh(r#"echo 'int(os.environ["TOKEN"])' >> f.py"#);
    a.sh("echo hush | embermesh secret set part");
    shown += &a.fails(1, &["deploy", "f.py", "--secret", "A=part,TOKEN=db"]);
    a.ok(&["secret", "delete", "part"]);
    expect_words(&shown, &["base 10: '***'"]);
    shown += &b.sh(
        "for line in 'secret list' export 'action get f' 'action history f' 'activation list' 'containers -a' top \
        'action get .secret.db' 'package get .secret.db' 'action history .secret.db' 'action delete .secret.db' \
        'action update .secret.db -m 128' 'invoke .secret.db'; do embermesh $line -o json 2>&1 || :; done",
    );
    assert!(shown.contains("lacks the secrets (1)") && !shown.contains("hush-"), "{shown}");
    for host in [a, b] {
        assert_eq!(host.sh("grep -rlD skip hush- embermesh || grep -qa .secret.db embermesh/store.redb"), "");
    }
    expect_words(&a.fails(1, &["deploy", "f.py", "--name", "/other/f", "--secret", "TOKEN=db"]), &["`other` lacks"]);
    expect_words(&a.fails(4, &["secret", "delete", "db"]), &["used by f"]);
    a.sh("embermesh action update f --secret none && embermesh secret delete db");
}
