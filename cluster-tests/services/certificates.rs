//! The operator's folder of certificates.

use super::Site;
use super::requests::owner_and_holder;
use crate::support::{Hosts, Plan, expect_words, until};

#[test]
#[ignore = "needs Python and openssl"]
fn certificates_are_chosen_by_name_and_can_be_added_and_renewed_without_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let tls = folder.path().to_str().unwrap();
    let make = |file: &str, host: &str| {
        let line = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={file} \
             -addext subjectAltName=DNS:{host} -keyout {file}.key -out {file}.crt"
        );
        let made = std::process::Command::new("openssl").args(line.split(' ')).current_dir(tls).output().unwrap();
        assert!(made.status.success(), "{made:?}");
    };
    make("a", "a.example");
    let site = Site::start(Plan::nodes(1).set("EMBERMESH_SERVICES_CERTIFICATES", tls));
    expect_words(&site.deploy("--host a.example,www.b.example"), &["https://a.example:"]);
    let serves = |file: &str, host: &str| {
        let options =
            format!("-s -m 60 -w %{{http_version}} --cacert {tls}/{file}.crt --connect-to ::{}", site.ingress(1));
        let said = site.user.types(0, &format!("curl {options} https://{host} || true"));
        said.contains("proto=https") && said.ends_with('2')
    };
    assert!(serves("a", "a.example"));
    std::fs::write(folder.path().join("a.key"), "half").unwrap();
    make("b", "*.b.example");
    until("the new certificate is served", || serves("b", "www.b.example"));
    until("the broken key is reported", || site.mesh[1].log().contains("a.key can't be used"));
    assert!(serves("a", "a.example"));
    make("a", "a.example");
    until("the renewed certificate is served", || serves("a", "a.example"));
}

#[test]
#[ignore = "needs Python, openssl and Debian's git"]
fn git_with_gnutls_pushes_over_http_1_through_a_peer() {
    let folder = tempfile::tempdir().unwrap();
    let tls = folder.path().to_str().unwrap();
    let line = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a \
                -addext subjectAltName=DNS:a.example -keyout a.key -out a.crt";
    let made = std::process::Command::new("openssl").args(line.split(' ')).current_dir(tls).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let site = Site::start(owner_and_holder().set("EMBERMESH_SERVICES_CERTIFICATES", tls));
    site.deploy("--host a.example");
    let git = "/usr/bin/git -c user.name=a -c user.email=a@a.example";
    site.user.types(0, &format!("{git} init -q code && head -c 3M /dev/urandom > code/noise"));
    site.user.types(0, &format!("cd code && {git} add noise && {git} commit -qm noise"));
    let port = site.ingress(2).port();
    let said = site.user.types(
        0,
        &format!(
            "cd code && GIT_TRACE_CURL=1 GIT_TRACE_CURL_NO_DATA=1 GIT_SSL_CAINFO={tls}/a.crt timeout 60 \
             {git} -c http.curloptResolve=a.example:{port}:127.0.0.1 push https://a.example:{port}/repo HEAD"
        ),
    );
    expect_words(&said, &["POST /repo/git-receive-pack HTTP/1.1", "[new branch]"]);
}

#[test]
#[ignore = "needs root, openssl and faketime"]
fn the_best_certificate_of_certbots_and_legos_files_is_served_and_doctor_names_the_broken_and_expiring_ones() {
    let hosts = Hosts::new(1);
    let node = hosts.host(1);
    node.sh("mkdir -p tls/live/a tls/archive; cd tls/live
             make() { faketime -f $3d openssl req -x509 -days 90 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$2 \\
                          -addext subjectAltName=DNS:$2 -keyout $1.key -out $1.crt; }
             make ../archive/a a.example -1; ln -s ../../archive/a.crt a/fullchain.pem; ln -s ../../archive/a.key a/privkey.pem
             make 0-expired a.example -100; make 1-early a.example +10
             make lego b.example -80; cp lego.crt lego.issuer.crt; touch lego.json broken.crt
             EMBERMESH_SERVICES_CERTIFICATES=. embermesh init --ingress 127.0.0.1:443");
    for (host, file) in [("a", "archive/a"), ("b", "live/lego")] {
        node.sh(&format!("curl -sS -m 60 --connect-to ::127.0.0.1: --cacert tls/{file}.crt https://{host}.example"));
    }
    let findings = node.sh("embermesh doctor | grep '^warning  tls'");
    expect_words(&findings, &["broken.key can't be used", "lego.crt expires at"]);
    let metrics = node.sh(&format!("curl -sSk -u $(cat embermesh/trust/host.key) https://{}/metrics", node.api_addr()));
    expect_words(&metrics, &["embermesh_tls_problems 2\n"]);
}
