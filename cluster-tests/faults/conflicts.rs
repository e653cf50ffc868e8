//! Both sides of a partition change the same things.

use serde_json::json;

use super::{breakable, cut, heal};
use crate::support::api::action_path;
use crate::support::{expect_words, until};

const SECRETS: &str = "/mesh/v1/namespaces/guest/secrets";

#[test]
fn after_a_partition_the_later_changes_hold_and_the_node_that_started_last_reports_that_its_own_have_lost() {
    let mesh = breakable(2);
    let change = |at: usize, value: &str| {
        mesh[at].put(&format!("{SECRETS}/db"), &json!({"value": value})).expect(200);
        let parameters = json!({"parameters": [{"key": "p", "value": value}]});
        mesh[at].put(&format!("{}?overwrite=true", action_path("f")), &parameters).expect(200);
    };
    let state = |at: usize| [SECRETS, &action_path("f")].map(|path| mesh[at].get(path).expect(200));
    mesh[1].create_builtin("f", "echo", 1);
    change(1, "hush-first");
    until("both have the first values", || state(2) == state(1));
    cut(&mesh[2], "n1", true, true);
    until("each counts the other as dead", || mesh.sees(1, "n2", "dead") && mesh.sees(2, "n1", "dead"));
    change(2, "hush-older");
    change(1, "hush-newer");
    let newer = state(1);

    heal(&mesh);
    until("both agree", || state(2) == state(1));
    assert_eq!(state(2), newer);
    for said in [String::from_utf8(mesh[2].cli(&["doctor"]).stdout).unwrap(), mesh[2].log()] {
        expect_words(&said, &["secret /guest/db: the change at n2", "action /guest/f", "has lost to the change at n1"]);
        assert!(!said.contains("hush"), "{said}");
    }
}
