//! The users' side of a secured mesh. The last host of each test is a user's machine, and no member.

mod actions;
mod namespaces;
mod page;
mod tls;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use serde_json::{Value, json};

use super::{Host, Hosts, secured, until};

const OWN: &str = "/api/v1/namespaces/_";

struct Site {
    hosts: Hosts,
    admin: String,
    pin: String,
}

impl Site {
    fn new(members: usize) -> Self {
        Self::secure(Hosts::new(members + 1))
    }

    fn secure(hosts: Hosts) -> Self {
        let made = secured(hosts.all().split_last().unwrap().1);
        let [admin, pin] = ["api_key", "ca_pin"].map(|field| made[field].as_str().unwrap().to_owned());
        let site = Self { hosts, admin, pin };
        site.shell("", "embermesh key ca > ca.pem");
        site
    }

    fn node(&self) -> &Host {
        self.hosts.host(1)
    }

    fn user(&self) -> &Host {
        self.hosts.all().last().unwrap()
    }

    fn key(&self, options: &str) -> String {
        self.node().sh(&format!("embermesh key create {options}")).trim().to_owned()
    }

    /// Runs a script on the user's machine, with the variables that `key create` recommends.
    #[track_caller]
    fn shell(&self, key: &str, script: &str) -> String {
        let (api, pin) = (self.node().ip, &self.pin);
        self.user().sh(&format!("export EMBERMESH_API={api} EMBERMESH_AUTH={key} EMBERMESH_CA={pin}\n{script}"))
    }

    /// Sends `METHOD /path` with curl from the user's machine. An empty key sends none.
    fn call_at(&self, node: usize, key: &str, request: &str, body: &Value) -> (u16, String) {
        let (method, path) = request.split_once(' ').unwrap();
        let url = format!("https://{}{path}", self.hosts.host(node).api_addr());
        let mut args = vec!["--cacert", "ca.pem", "-X", method, &url];
        let text = body.to_string();
        args.extend(["-u", key].iter().filter(|_| !key.is_empty()));
        args.extend(["-d", &text].iter().filter(|_| !body.is_null()));
        curl(self.user(), &args)
    }

    #[track_caller]
    fn expect(&self, status: u16, key: &str, request: &str) -> String {
        let (answered, text) = self.call_at(1, key, request, &Value::Null);
        assert_eq!(answered, status, "{request}: {text}");
        text
    }

    fn refusals(&self, reason: &str) -> u64 {
        let series = format!("embermesh_api_refusals_total{{reason=\"{reason}\"}} ");
        let metrics = self.expect(200, &self.admin, "GET /metrics");
        metrics.lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse().unwrap()
    }
}

/// The status, which is 0 without a response, and the body.
fn curl(host: &Host, args: &[&str]) -> (u16, String) {
    let options = ["-sg", "--path-as-is", "--max-time", "30", "-w", "\n%{http_code}"];
    let said = String::from_utf8(host.command("curl").args(options).args(args).output().unwrap().stdout).unwrap();
    let (body, status) = said.rsplit_once('\n').expect("curl is installed");
    (status.parse().unwrap(), body.to_owned())
}

#[test]
#[ignore = "needs root"]
fn a_key_works_at_every_node_until_it_is_revoked_and_no_node_keeps_its_secret() {
    let site = Site::new(3);
    let (key, away) = (site.key("shop --comment 'for Ada'"), site.hosts.host(3));
    let (id, secret) = key.split_once(':').unwrap();
    let ask = |node, key: &str| site.call_at(node, key, "GET /api/v1/namespaces", &Value::Null);
    for node in 1..=3 {
        assert_eq!(ask(node, &key), (200, r#"["shop"]"#.to_owned()));
        let host = site.hosts.host(node);
        assert!(host.ok(&["key", "list"]).contains("for Ada"));
        host.sh(&format!("embermesh key list -o json > list; grep -rq {id} embermesh/trust; ! grep -rq {secret} ."));
    }
    away.stop();
    site.hosts.host(2).wait_for_member("host3", "left");
    site.hosts.host(2).ok(&["key", "revoke", &key]);
    assert_eq!([ask(1, &key).0, ask(2, &key).0], [401, 401]);
    let later = site.key("shop");
    away.start();
    assert_eq!([ask(3, &key).0, ask(3, &later).0, ask(1, &key).0], [401, 200, 401]);
    assert!(site.node().fails(3, &["key", "revoke", "nothing"]).contains("key list"));
    assert!(site.node().fails(2, &["key", "create", "--rights", "root"]).contains("invoke, write or administer"));
    assert!(site.node().fails(1, &["key", "create", "a*b"]).contains("a*b"));
}

#[test]
#[ignore = "needs root"]
fn each_route_demands_its_right_and_refusals_are_counted() {
    let site = Site::new(1);
    site.node().ok(&["action", "create", "hello", "builtin:echo"]);
    let [reads, invokes, writes] = ["--read-only", "--rights invoke", "--rights write"].map(|rights| site.key(rights));
    let wrong = format!("{}0", site.admin);
    let mut statuses = Vec::new();
    for (request, expected) in [
        ("GET /livez".to_owned(), [200; 6]),
        ("GET /readyz".to_owned(), [200; 6]),
        ("GET /metrics".to_owned(), [401, 401, 200, 200, 200, 200]),
        (format!("GET {OWN}/actions"), [401, 401, 200, 200, 200, 200]),
        (format!("POST {OWN}/actions/hello?blocking=true"), [401, 401, 403, 200, 403, 200]),
        (format!("GET {OWN}/actions/hello"), [401, 401, 403, 403, 200, 200]),
        (format!("PUT {OWN}/packages/tools?overwrite=true"), [401, 401, 403, 403, 200, 200]),
        ("GET //mesh/v1/keys/".to_owned(), [401, 401, 403, 403, 403, 200]),
        ("POST /mesh/v1/trust/tokens".to_owned(), [401, 401, 403, 403, 403, 403]),
    ] {
        for (key, status) in ["", &wrong, &reads, &invokes, &writes, &site.admin].into_iter().zip(expected) {
            site.expect(status, key, &request);
            statuses.push(status);
        }
    }
    let count = |wanted| statuses.iter().filter(|status| **status == wanted).count() as u64;
    let counted = ["no_key", "wrong_key", "forbidden"].map(|reason| site.refusals(reason));
    assert_eq!(counted, [count(401) / 2, count(401) / 2, count(403)]);
    let challenges = |header| curl(site.node(), &["-iH", header, "10.9.0.1:3233/metrics"]).1.contains("Basic realm");
    assert!(challenges("Accept: */*") && !challenges("Sec-Fetch-Mode: navigate"));
}

#[test]
#[ignore = "needs root"]
fn revoking_the_last_administrator_ends_its_stream_and_only_the_host_still_gets_in() {
    let site = Site::new(1);
    let (url, home) = (format!("https://{}/mesh/v1/events", site.node().api_addr()), &site.user().home);
    site.user().sh(&format!("(curl -sND head --cacert ca.pem -u {} {url}; touch ended) > events 2>&1 &", site.admin));
    until("the stream is open", || fs::read_to_string(home.join("head")).is_ok_and(|head| head.contains("200 OK")));
    site.node().ok(&["key", "revoke", &site.admin]);
    site.node().sh("embermesh action create later builtin:echo; embermesh invoke later");
    until("the stream has ended", || home.join("ended").exists());
    assert!(!fs::read_to_string(home.join("events")).unwrap().contains("later"));

    site.node().stop();
    site.node().start_with("embermesh agent --api 0.0.0.0:3233");
    for api in ["localhost", "10.9.0.1", "https://10.9.0.1:3233"] {
        assert_eq!(site.node().json(&["key", "list", "--api", api]), json!({"keys": []}));
    }
    site.node().fails(2, &["key", "list", "--auth", ""]);
    let file = site.node().data_dir().join("trust/host.key");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    site.expect(401, fs::read_to_string(file).unwrap().trim(), "GET /mesh/v1/status");
}

#[test]
#[ignore = "needs root"]
fn the_first_key_reaches_and_backs_up_what_the_open_mesh_had() {
    let hosts = Hosts::new(2);
    let node = hosts.host(1);
    node.start();
    node.sh("embermesh action create /shop/price builtin:echo; embermesh action create old --sequence /shop/price");
    node.ok(&["invoke", "old", "--auth", "any:key"]);
    assert!(node.fails(4, &["key", "create"]).contains("init"));
    node.stop();
    let site = Site::secure(hosts);
    assert!(site.shell(&site.admin, "embermesh activation list").contains("old"));
    let script = "embermesh export backup; embermesh action delete old; embermesh action delete /shop/price
                  embermesh import backup; embermesh invoke old";
    assert!(site.shell(&site.admin, script).contains("imported 2,"));
    let refused = site.shell(&site.key("shop"), "embermesh export 2>&1 || echo exit $?");
    assert!(refused.contains("`administer`") && refused.contains("exit 6"), "{refused}");
}
