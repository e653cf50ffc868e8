//! A key stays in its namespace.

use serde_json::{Value, json};

use super::{OWN, Site};

const BANK: &str = "embermesh package create vault -p pin=s3cret; embermesh action create vault/open builtin:echo";

#[test]
#[ignore = "needs root"]
fn no_path_reference_or_activation_id_leads_into_another_namespace() {
    let site = Site::new(1);
    let (bank, shop) = (site.key("bank"), site.key("shop"));
    site.shell(&bank, BANK);
    site.shell(&bank, "embermesh package bind vault safe; embermesh action create all --sequence safe/open");
    let record: Value = serde_json::from_str(&site.shell(&bank, "embermesh invoke all -o json")).unwrap();
    assert_eq!([&record["namespace"], &record["subject"]], ["bank", "bank"]);
    let id = record["activationId"].as_str().unwrap();

    let records = ["", "/logs", "/result"].map(|part| format!("activations/{id}{part}"));
    let named = records.iter().map(String::as_str).chain(["actions/vault/open", "actions/vault/", "packages/vault"]);
    let lists = ["actions", "triggers", "rules", "activations?docs=true"];
    assert_eq!(site.expect(200, &shop, "GET /api/v1/namespaces/bank/packages"), "[]");
    site.expect(403, &shop, "POST /api/v1/namespaces/bank/actions/vault/open");
    site.expect(404, &shop, &format!("POST {OWN}/actions/%2Fbank%2Fall"));
    for path in named.chain(lists) {
        site.expect(200, &bank, &format!("GET {OWN}/{path}"));
        site.expect(403, &shop, &format!("GET /api/v1/namespaces/b%61nk/{path}"));
        let (status, own) = site.call_at(1, &shop, &format!("GET {OWN}/{path}"), &Value::Null);
        assert!(if lists.contains(&path) { own == "[]" } else { status == 404 }, "{path}: {own}");
    }
    for method in ["POST", "PUT", "DELETE"] {
        site.expect(403, &shop, &format!("{method} /api/v1/namespaces/bank/actions/all"));
    }
    site.expect(404, &shop, &format!("POST {OWN}/actions/..%2Fbank%2Fall"));
    site.expect(403, &shop, "GET /mesh/v1/events");
    for request in ["POST bundles", "GET bundles/a", "PUT pieces/a", "GET pieces/a"] {
        site.expect(403, &shop, &request.replace(' ', " /mesh/v1/namespaces/bank/"));
    }

    let sequence = |name| ("actions", json!({"exec": {"kind": "sequence", "components": [name]}}));
    let binding = |namespace| ("packages", json!({"binding": {"namespace": namespace, "name": "vault"}}));
    let sequences = ["/bank/all", "bank/vault/open", "/bank/missing"].map(sequence);
    for (collection, body) in sequences.into_iter().chain(["bank", "/bank"].map(binding)) {
        assert_eq!(site.call_at(1, &shop, &format!("PUT {OWN}/{collection}/link"), &body).0, 403, "{body}");
    }

    site.shell(&bank, "embermesh action create slow builtin:sleep");
    let running = site.shell(&bank, "embermesh invoke slow -p ms=30000 --async");
    let error = |id: &str| {
        let answer = site.expect(404, &shop, &format!("GET {OWN}/activations/{id}")).replace(id, "ID");
        serde_json::from_str::<Value>(&answer).unwrap()["error"].take()
    };
    assert_eq!(error(running.trim()), error(&"f".repeat(32)));
    assert_eq!(site.expect(200, &shop, &format!("GET {OWN}/activations?unfinished=true")), "[]");
}

#[test]
#[ignore = "needs root"]
fn an_administrators_binding_lets_a_namespace_invoke_a_package_but_not_read_or_change_it() {
    let site = Site::new(1);
    let shop = site.key("shop");
    site.shell(&site.key("bank"), BANK);
    site.node().ok(&["package", "bind", "/bank/vault", "/shop/lent"]);
    site.shell(&shop, "embermesh invoke lent/open");
    for path in ["packages/lent", "actions/lent/", "actions/lent/open", "actions/lent/open?inherit=false"] {
        site.expect(403, &shop, &format!("GET {OWN}/{path}"));
    }
    site.expect(400, &shop, &format!("PUT {OWN}/actions/lent/open?overwrite=true"));
    site.expect(400, &shop, &format!("DELETE {OWN}/actions/lent/open"));
    assert!(!site.expect(200, &shop, &format!("DELETE {OWN}/packages/lent?force=true")).contains("s3cret"));
    site.node().ok(&["invoke", "/bank/vault/open"]);
}

#[test]
#[ignore = "needs root"]
fn a_team_sees_its_own_limits_and_usage_and_only_an_administrator_sets_them() {
    let site = Site::new(1);
    let (bank, shop) = (site.key("bank"), site.key("shop"));
    site.shell(&site.admin, "embermesh limits set shop --invocations-per-minute 1");
    for key in [&bank, &shop] {
        site.shell(key, "embermesh action create echo builtin:echo; embermesh invoke echo");
    }
    site.expect(429, &shop, &format!("POST {OWN}/actions/echo"));
    site.expect(202, &bank, &format!("POST {OWN}/actions/echo"));
    for request in ["PUT limits/shop", "POST limits/_", "GET limits", "GET limits/bank", "GET limits/bank/use"] {
        site.expect(403, &shop, &request.replace(' ', " /mesh/v1/"));
    }
    for path in ["actions/.limits", "packages/.limits"] {
        assert_ne!(site.call_at(1, &shop, &format!("DELETE {OWN}/{path}"), &Value::Null).0, 200);
    }
    assert!(site.shell(&shop, "embermesh limits show -o json").contains("invocations_per_minute"));
    for request in ["GET /mesh/v1/usage", "GET /metrics"] {
        let [own, all] = [&shop, &site.admin].map(|key| site.expect(200, key, request));
        assert!(own.contains("shop") && !own.contains("bank") && all.contains("bank"), "{own}");
    }
    site.shell(&site.admin, "embermesh limits set shop --connections 0; embermesh action delete /shop/echo");
    site.expect(429, &shop, "GET /no/such/route");
}

#[test]
#[ignore = "needs root"]
fn a_second_team_gets_its_node_as_the_guide_says_and_chaos_runs_beside_it() {
    let hosts = super::Hosts::new(2);
    let (first, second) = (hosts.host(1), hosts.host(2));
    let made = first.json(&["init"]);
    let [token, key, pin] = ["token", "api_key", "ca_pin"].map(|field| made[field].as_str().unwrap());
    let guide = include_str!("../../../docs/guides/add-a-team.md")
        .replace("\\\n", "")
        .replace("10.0.0.1 EMBER1-…", &format!("{} {token}", first.ip));
    for (host, line) in guide.lines().filter_map(|line| line.split_once("$ ")) {
        if host == "host1" { first } else { second }.sh(line);
    }
    crate::support::until("the first host sees the label", || {
        first.ok(&["members", "-o", "json"]).contains("namespace=shop")
    });
    first.ok(&["action", "create", "/shop/cart", "builtin:echo"]);
    assert_eq!(first.json(&["invoke", "/shop/cart", "--result"])["node"], "host2");

    for host in hosts.all() {
        host.stop();
        host.start_with("embermesh agent --enable-fault-injection --history history");
    }
    crate::secure::all_live(hosts.all());
    let scenario = "duration = '3s'\nworkload.rate = 10\nexpect.healed_within = '60s'\n\
                    faults = [{kind = 'message', at = '0s', for = '2s', how = 'duplicate'}]";
    let api = format!("--api https://{} --auth {key} --ca {pin}", first.api_addr());
    let said =
        first.sh(&format!("echo \"{scenario}\" > mine.toml; embermesh chaos run --running --scenario mine.toml {api}"));
    assert!(said.lines().any(|line| line.starts_with("L1_") && line.contains("held")), "{said}");
}

#[test]
#[ignore = "needs root"]
fn a_shared_package_is_listed_bound_and_called_without_its_parameters_until_it_is_unshared() {
    let site = Site::new(1);
    let (bank, shop) = (site.key("bank"), site.key("shop"));
    site.shell(&bank, BANK);
    site.shell(
        &bank,
        "embermesh package update vault --shared yes; embermesh action create inner builtin:echo
        embermesh action create vault/chain --sequence inner
        echo 'pin = \"s3cret\"' > a.py; embermesh action create vault/code a.py -p own=s3cret --web-secure s3cret",
    );
    site.shell(
        &shop,
        "embermesh package bind /bank/vault lent; embermesh action create via --sequence /bank/vault/open
        embermesh schedule create timed /bank/vault/open --at 2200-01-01",
    );
    for path in [
        "bank/packages",
        "bank/packages/vault",
        "bank/packages/vault?inherit=false",
        "bank/actions/vault/",
        "bank/actions/vault/code",
        "_/packages/lent",
        "_/actions/lent/code",
    ] {
        let shown = site.expect(200, &shop, &format!("GET /api/v1/namespaces/{path}"));
        assert!(shown.contains("vault") && !shown.contains("s3cret"), "{path}: {shown}");
    }
    let call = |status, path| site.expect(status, &shop, &format!("POST /api/v1/namespaces/{path}?blocking=true"));
    let paths = [(403, "bank/actions/vault/open"), (403, "_/actions/lent/open"), (502, "_/actions/via")];
    for (_, path) in paths {
        assert!(call(200, path).contains(r#""namespace":"shop""#));
    }
    assert!(call(502, "bank/actions/vault/chain").contains("not authorized"));
    let run = "POST /mesh/v1/namespaces/_/schedules/timed/run";
    site.expect(202, &shop, run);
    assert_eq!(site.expect(200, &bank, &format!("GET {OWN}/activations")), "[]");
    site.expect(403, &shop, "DELETE /api/v1/namespaces/bank/actions/vault/open");

    site.shell(&bank, "embermesh package update vault --shared no");
    // A restored reference is still bound to the sharing.
    site.node().sh("embermesh export all && embermesh action delete /shop/via && embermesh package delete /shop/lent && embermesh import all");
    paths.into_iter().for_each(|(status, path)| assert!(call(status, path).contains("not authorized")));
    site.expect(403, &shop, run);

    // An alarm is made in the namespace of its `authKey`.
    site.shell(&bank, "embermesh trigger create t");
    for (key, status) in [("none", 502), (&shop, 502), (&bank, 200)] {
        let params = json!({"lifecycleEvent": "CREATE", "triggerName": "/bank/t", "minutes": 9, "authKey": key});
        assert_eq!(
            site.call_at(
                1,
                &shop,
                "POST /api/v1/namespaces/whisk.system/actions/alarms/interval?blocking=true",
                &params
            )
            .0,
            status
        );
    }
}
