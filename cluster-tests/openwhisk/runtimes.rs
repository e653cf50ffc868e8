//! Python and Node.js actions: how they fail, which modules they find, and how they call back.

use std::fs;

use serde_json::json;

use super::fixtures::*;
use crate::support::{Mesh, Plan};

#[test]
#[ignore = "needs Python and Node.js"]
fn exceptions_and_rejected_promises_end_as_they_do_in_openwhisk() {
    let mesh = Mesh::of(1);
    let (application, developer) = ("application error", "action developer error");
    let circular = "async function main() { const e = new TypeError('no'); e.own = e; throw e; }";
    for (family, code, status, error) in [
        ("python", "def main(args): raise ValueError('no')", application, json!("no")),
        ("nodejs", "const main = () => Promise.reject();", application, json!({})),
        ("nodejs", circular, application, json!({"name": "TypeError", "message": "no", "own": "[Circular]"})),
        ("nodejs", "function main() { throw new Error('no'); }", developer, json!("An error has occurred: Error: no")),
    ] {
        put(&mesh[1], "actions/a", &source(family, code));
        let mut ran = mesh[1].invoke("a", &json!({}));
        let stack = ran.result["error"].as_object_mut().and_then(|error| error.remove("stack"));
        assert_eq!((&ran.record["response"]["status"], &ran.result["error"]), (&json!(status), &error));
        assert_eq!(stack.is_some(), code == circular);
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn a_failed_init_keeps_what_it_printed_and_says_how_to_get_a_missing_module() {
    let mesh = Mesh::of(1);
    for (family, code, advice) in [
        ("python", "print('load' + 'ing')\nimport absent", "pip install"),
        ("nodejs", "console.log('load' + 'ing'); require('absent');", "npm install"),
    ] {
        put(&mesh[1], "actions/a", &source(family, code));
        let ran = mesh[1].invoke("a", &json!({}));
        expect_words(ran.error(), &["'absent'", advice]);
        let logs = mesh[1].get(&path(&format!("activations/{}/logs", ran.activation_id))).expect(200);
        expect_words(&logs.to_string(), &["loading", "'absent'"]);
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn modules_that_are_installed_for_the_agent_are_found() {
    let modules = tempfile::tempdir().unwrap();
    fs::create_dir(modules.path().join("installed")).unwrap();
    fs::write(modules.path().join("installed/index.js"), "module.exports = 7;").unwrap();
    fs::write(modules.path().join("installed/__init__.py"), "N = 7").unwrap();
    let folder = modules.path().to_str().unwrap();
    let mesh = Plan::nodes(1).set("NODE_PATH", folder).set("PYTHONPATH", folder).start();
    for (family, code) in [
        ("python", "import installed\ndef main(args): return [installed.N]"),
        ("nodejs", "const main = () => [require('installed')];"),
        ("nodejs", "import n from 'installed'; export const main = () => [n];"),
    ] {
        put(&mesh[1], "actions/a", &source(family, code));
        assert_eq!(mesh[1].run("a", &json!({})).result, json!([7]), "{code}");
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn only_with_provide_api_key_an_action_has_a_key_to_call_back_with() {
    let mesh = Mesh::of(1);
    let code = "
import base64, json, os, urllib.request as http
def main(args):
    headers = {'Authorization': b'Basic ' + base64.b64encode(os.environ['__OW_API_KEY'].encode())}
    url = os.environ['__OW_API_HOST'] + '/api/v1/web/guest/default/guarded.json'
    return json.load(http.urlopen(http.Request(url, headers=headers)))
";
    put(
        &mesh[1],
        "actions/guarded",
        &with(echo(), "annotations", json!({"web-export": true, "require-whisk-auth": true})),
    );
    put(&mesh[1], "actions/a", &source("python", code));
    assert_eq!(mesh[1].invoke("a", &json!({})).error(), "'__OW_API_KEY'");
    put(&mesh[1], "actions/a", &with(json!({}), "annotations", json!({"provide-api-key": true})));
    assert_eq!(mesh[1].run("a", &json!({})).result["echo"]["__ow_user"], "guest");
}
