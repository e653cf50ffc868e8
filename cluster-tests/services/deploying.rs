//! `deploy` and the other commands of actions, for a service.

use serde_json::json;

use super::{DEPLOY, HOST, SERVER, Site};
use crate::support::user::User;
use crate::support::{Mesh, Plan, expect_words};

#[test]
#[ignore = "needs Python"]
fn a_service_has_a_url_at_once_and_keeps_its_settings_through_deployments_rollbacks_and_backups() {
    let site = Site::start(Plan::nodes(1));
    let (user, port) = (&site.user, site.ingress(1).port());
    let said = site.deploy("--host Shop.example --public --ready /ready --env GREETING=one");
    expect_words(&said, &[&format!("\nhttp://{HOST}:{port}\nhttp://shop.example:{port}\n")]);
    expect_words(&user.types(0, &format!("curl -sS http://{HOST}:{port}")), &["/ready"]);
    let greeting = || site.about(1, "/ -H 'Host: shop.example'")["greeting"].clone();

    expect_words(&user.types(0, "embermesh deploy web"), &["unchanged"]);
    user.types(0, "embermesh deploy web --env GREETING=two");
    assert_eq!(greeting(), "two");
    expect_words(&user.types(0, "embermesh deploy web --host none --public=no"), &["public true → false"]);
    expect_words(&site.curl(1, 0, "/ -H 'Host: shop.example'"), &["no service has the host `shop.example`"]);
    user.types(0, "embermesh action rollback web 0.0.1 && embermesh action update web web");
    assert_eq!(greeting(), "one");

    user.types(0, "embermesh export > backup && embermesh action delete web");
    site.curl(1, 22, "/ --fail");
    user.types(0, "embermesh import backup");
    assert_eq!(greeting(), "one");
    let shown = user.types(0, "embermesh action get web | tr -s ' '");
    expect_words(&shown, &["concurrency 80", "run exec python3 server.py", "public true", "url http://web."]);
    assert_eq!(user.types(0, "embermesh action get web --url"), format!("http://shop.example:{port}\n"));
}

#[test]
#[ignore = "needs Python"]
fn what_a_service_cannot_be_or_do_is_refused_with_the_reason() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("web/server.py", SERVER);
    user.types(0, "embermesh action create web builtin:echo && embermesh action create old --sequence web");
    expect_words(&user.types(0, &format!("{DEPLOY} --host a.example")), &["--ingress 127.0.0.1:8080", "no URL"]);
    for (line, words) in [
        ("invoke web", "is a service"),
        ("invoke old", "is a service"),
        ("action create new --sequence web", "is a service"),
        ("trigger create t && embermesh rule create r t web", "is a service"),
        ("deploy web --name other --run true --host a.example", "belongs to the service `web`"),
        ("deploy web --name other --public", "give --run"),
        ("deploy web/server.py --run true", "give its folder"),
        ("deploy web --host http://a.example", "no host name"),
        ("deploy web --host web.shop.localhost", "given out by the mesh"),
        ("deploy web --ready healthz", "like /healthz"),
        ("deploy web --web true", "for functions"),
        ("action get web --url", "--ingress"),
    ] {
        expect_words(&user.types(0, &format!("! (embermesh {line})")), &[words]);
    }
    let from_its_page = format!("curl -si -H 'Origin: http://{HOST}:8080' http://$n1/mesh/v1/status");
    expect_words(&user.types(0, &from_its_page), &[" 403 "]);
    user.types(0, "embermesh deploy builtin:echo --name web");
    mesh[1].run("old", &json!({}));
}

#[test]
#[ignore = "needs Python"]
fn a_restart_replaces_the_containers_unless_their_successors_fail_and_a_rollback_skips_it() {
    let site = Site::start(Plan::nodes(1));
    let down = site.user.home.join("down");
    site.user.saves("web/server.py", &format!("import os\nassert not os.path.exists({down:?})\n{}", SERVER));
    site.deploy("--env GREETING=first");
    site.deploy("--env GREETING=second");
    let old = site.about(1, "/")["instance"].clone();
    site.user.types(0, "touch down && ! embermesh action restart web && rm down");
    assert_eq!(site.about(1, "/")["instance"], old);
    expect_words(&site.user.types(0, "embermesh action restart web"), &["restarted action guest/web"]);
    let new = site.about(1, "/");
    assert!(new["instance"] != old && new["greeting"] == "second", "{new}");
    site.user.types(0, "embermesh action rollback web");
    assert_eq!(site.about(1, "/")["greeting"], "first");
}

#[test]
#[ignore = "needs Python"]
fn after_a_rollback_a_reload_gets_the_page_once_and_then_304() {
    let site = Site::start(Plan::nodes(1));
    for page in ["good", "wrong"] {
        site.user.saves("web/index.html", page);
        site.user.types(0, "embermesh deploy web --run 'exec python3 -m http.server $PORT'");
    }
    let reload = |date: &str| site.curl(1, 0, &format!("/ -i -H 'If-Modified-Since: {date}'"));
    let later = "Fri, 01 Jan 2100 00:00:00 GMT";
    expect_words(&reload(later), &[" 304 "]);
    site.user.types(0, "embermesh action rollback web");
    let page = reload(later);
    expect_words(&page, &[" 200 ", "good"]);
    expect_words(&reload(page.lines().find_map(|line| line.strip_prefix("last-modified: ")).unwrap()), &[" 304 "]);
}

#[test]
#[ignore = "needs Python"]
fn a_name_like_that_of_a_branch_gets_one_that_works() {
    let site = Site::start(Plan::nodes(1));
    for (code, branch) in [(3, "feature/login"), (2, "ada/feature/login")] {
        let plain = branch.replace('/', "-");
        expect_words(&site.user.types(code, &format!("{DEPLOY} --name {branch}")), &[&format!("`{plain}`")]);
        expect_words(&site.user.types(0, &format!("{DEPLOY} --name {plain}")), &[&format!("//{plain}.guest.")]);
    }
}
