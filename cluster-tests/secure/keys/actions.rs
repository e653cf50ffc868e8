//! Web actions, and the keys of actions.

use std::fs;

use serde_json::json;

use super::{OWN, Site, curl};

const CALLER: &str = r#"
import base64, http.client, os

KEY_AT_INIT = os.environ.get("__OW_API_KEY")

def status(method, path, key):
    api = http.client.HTTPConnection(os.environ["__OW_API_HOST"].removeprefix("http://"))
    api.request(method, path, headers={"Authorization": "Basic " + base64.b64encode(key.encode()).decode()} if key else {})
    return api.getresponse().status

AT_INIT = status("GET", "/api/v1/namespaces", KEY_AT_INIT)

def main(args):
    key = os.environ.get("__OW_API_KEY")
    return {"key": key, "statuses": [
        AT_INIT,
        status("POST", "/api/v1/namespaces/_/actions/hello?blocking=true", KEY_AT_INIT),
        status("GET", "/api/v1/namespaces/shop/actions/hello", key),
        status("GET", "/api/v1/namespaces/guest/actions", key),
        status("GET", "/mesh/v1/keys", key),
    ]}
"#;
const GUEST_KEY: &str =
    "23bc46b1-71f6-4ed5-8c54-816aa4f8c502:123zO3xZCLrMN6v2BKK1dXYFpXlPkccOFqm12CdAsMgRU4VrNZ9lyGVCGuMDGIwP";

#[test]
#[ignore = "needs root"]
fn an_action_calls_the_api_only_with_its_own_key_in_its_namespace_while_it_runs() {
    let site = Site::new(1);
    fs::write(site.user().home.join("caller.py"), CALLER).unwrap();
    let script = "embermesh action create hello builtin:echo; embermesh action create without caller.py
                  embermesh action create with caller.py --annotation provide-api-key=true";
    site.shell(&site.key("shop"), script);
    // The caller is an administrator, whose rights the action must not get.
    let run = |action| site.node().json(&["invoke", action, "--result"]);
    assert_eq!(run("/shop/without"), json!({"key": null, "statuses": [401, 401, 401, 401, 401]}));
    for _cold_and_warm in 0..2 {
        let result = run("/shop/with");
        assert_eq!(result["statuses"], json!([200, 200, 200, 403, 403]));
        let url = format!("10.9.0.1:3233{OWN}/actions");
        assert_eq!(curl(site.node(), &["-u", result["key"].as_str().unwrap(), &url]).0, 401);
    }
}

#[test]
#[ignore = "needs root"]
fn a_web_action_is_public_unless_it_requires_a_key_and_never_sees_one() {
    let site = Site::new(1);
    let (shop, bank, reads) = (site.key("shop"), site.key("bank"), site.key("shop --read-only"));
    let script = "embermesh action create open builtin:echo --web true; embermesh action create private builtin:echo
                  embermesh action create locked builtin:echo --web true --annotation require-whisk-auth=true
                  embermesh action get open --url";
    assert!(site.shell(&shop, script).ends_with("https://10.9.0.1:3233/api/v1/web/shop/default/open\n"));
    let get = |status, key, action| site.expect(status, key, &format!("GET /api/v1/web/shop/default/{action}.json"));
    get(200, "", "open");
    get(404, "", "private");
    for key in ["", GUEST_KEY, &bank, &reads] {
        get(401, key, "locked");
    }
    assert!(get(200, &shop, "locked").contains(r#""__ow_user":"shop""#));
    assert!(get(200, "ada:password", "open").contains("authorization"));
    for key in [bank.as_str(), &site.admin, GUEST_KEY] {
        assert!(!get(200, key, "open").contains("authorization"));
    }

    site.shell(
        &shop,
        "embermesh action create own builtin:echo --web true --web-secure s3cret --annotation web-custom-options=true",
    );
    let lists_secret = |key| site.expect(200, key, &format!("GET {OWN}/actions")).contains("s3cret");
    assert!(lists_secret(&shop) && !lists_secret(&reads));
    assert_eq!(site.expect(200, "", "OPTIONS /api/v1/web/shop/default/own.json?smuggled=1"), "");
    let records = site.expect(200, &shop, &format!("GET {OWN}/activations?docs=true&name=own"));
    assert!(records.contains("options") && !records.contains("smuggled"), "{records}");
}
