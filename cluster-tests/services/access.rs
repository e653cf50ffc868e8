//! Keys and domains.

use std::fs;

use super::{DEPLOY, SERVER, Site};
use crate::support::{Host, Hosts, Plan, expect_words, until};

#[test]
#[ignore = "needs root"]
fn a_service_needs_a_granted_domain_and_its_callers_a_key_of_its_namespace_unless_it_is_public() {
    let hosts = Hosts::new(2);
    let (node, laptop) = (hosts.host(1), hosts.host(2));
    node.sh("mkdir web tls
             openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop -keyout tls/a.key -out tls/a.crt
             export EMBERMESH_PROTOCOL_CONCURRENT_GRACE=1s
             EMBERMESH_SERVICES_CERTIFICATES=tls EMBERMESH_SERVICES_HOST_NETWORK=true embermesh init --ingress 0.0.0.0:8080");
    fs::write(node.home.join("web/server.py"), SERVER).unwrap();
    let [own, other, idle] = ["shop", "other", "shop --rights write"]
        .map(|options| node.sh(&format!("embermesh key create {options}")).trim().to_owned());
    let (deploy, grant) =
        (format!("{DEPLOY} --host www.shop.example --auth {own}"), "embermesh limits set shop --domains");
    expect_words(&node.sh(&format!("! {deploy} 2>&1")), &["in no domain of namespace `shop`", grant]);
    node.sh(&format!("! {grant} shop.example --auth {own}"));
    node.sh(&format!("{grant} shop.example; {deploy}"));

    let call = |from: &Host, scheme: &str, key: &str| {
        let options = format!("-sSik -m 60 -u ada:pw -H 'X-Embermesh-Key: {key}' --connect-to ::{}:8080", node.ip);
        from.sh(&format!("curl {options} {scheme}://www.shop.example/a?b"))
    };
    let is_paused = || node.ok(&["containers"]).contains("paused");
    until("the container is paused", is_paused);
    for (key, status) in [("", " 401 "), ("wrong:key", " 401 "), (&other, " 403 "), (&idle, " 403 ")] {
        expect_words(&call(laptop, "https", key), &[status]);
    }
    expect_words(&call(laptop, "http", &own), &[" 400 ", "without TLS"]);
    expect_words(&call(laptop, "http", ""), &[" 308 ", "location: https://www.shop.example/a?b"]);
    assert!(is_paused());
    let metrics = node.sh(&format!("curl -sSk -u {own} https://{}:3233/metrics", node.ip));
    for (reason, count) in [("no_key", 1), ("wrong_key", 1), ("forbidden", 2), ("plaintext", 1)] {
        expect_words(&metrics, &[&format!("embermesh_ingress_refusals_total{{reason=\"{reason}\"}} {count}\n")]);
    }
    for said in [call(laptop, "https", &own), call(node, "http", &own)] {
        assert!(said.contains("Basic YWRhOnB3") && !said.contains(&own), "{said}");
        expect_words(&said, &["cache-control: private"]);
    }
    node.sh(&format!("{deploy} --public"));
    expect_words(&call(laptop, "https", ""), &[" 200 "]);
    node.sh(&format!("{grant} none"));
    expect_words(&call(laptop, "https", &own), &[" 404 "]);
    expect_words(&node.sh(&format!("{deploy} 2>&1")), &["warning: the host `www.shop.example` is in no domain"]);
}

#[test]
#[ignore = "needs Python"]
fn a_domain_outlasts_limits_clear_and_is_closed_to_the_namespace_that_has_its_parent() {
    let site = Site::start(Plan::nodes(1));
    let limits = |line: &str| site.user.types(0, &format!("embermesh limits {line}"));
    let statuses = || {
        ["www.example", "a.shop.example"]
            .map(|host| site.curl(1, 0, &format!("/ -H 'Host: {host}' -o body -w %{{http_code}}")))
    };
    limits("set guest --domains example");
    site.deploy("--host www.example,a.shop.example");
    expect_words(
        &limits("set shop --domains shop.example --weight 7"),
        &["ends the host a.shop.example of service guest/web"],
    );
    assert_eq!(statuses(), ["200", "404"]);
    let refused = site.user.types(0, &format!("! {DEPLOY} --host shop.example"));
    expect_words(&refused, &["`shop.example` belongs to a domain of another namespace"]);

    expect_words(&limits("clear shop"), &["its domains stay", "shop.example"]);
    assert!(!limits("list").contains("weight"));
    for (line, status) in [
        ("set guest --domains example,a.shop.example", "200"),
        ("set guest --domains none", "404"),
        ("set shop --domains none", "200"),
    ] {
        limits(line);
        assert_eq!(statuses(), ["200", status], "{line}");
    }
}

#[test]
#[ignore = "needs curl"]
fn no_shared_cache_may_keep_the_answer_of_a_web_action_that_has_a_secret() {
    let site = Site::start(Plan::nodes(1));
    site.user.types(0, "embermesh action create w builtin:echo --web true");
    let call = "curl -fsSi -m 60 -H 'X-Require-Whisk-Auth: word' $(embermesh action get w --url).json";
    assert!(!site.user.types(0, call).contains("cache-control"));
    site.user.types(0, "embermesh action update w --web-secure word");
    expect_words(&site.user.types(0, call), &["cache-control: private"]);
}
