//! Schedules whose target is a service.

use embermesh_core::schedule::Fate;
use serde_json::Value;

use super::Site;
use crate::events::{count, shown};
use crate::support::{Plan, expect_words, until};

/// n1 has sent a tick to the server at n3, which holds it. Later ticks were skipped, and will have another path.
fn with_held_tick(takeover_after: &str) -> Site {
    let plan =
        Plan::nodes(3).memory_of(1, "0").memory_of(2, "0").set("EMBERMESH_JOURNAL_TAKEOVER_AFTER", takeover_after);
    let site = Site::start(plan.set("EMBERMESH_PROTOCOL_DRAIN_DEADLINE", "120s"));
    site.deploy("--instances 1 --timeout 2m");
    site.user.types(0, "embermesh schedule create job web --every 1s -p path=/held");
    until("the request has arrived", || seen(&site, "/held") > 0);
    site.user.types(0, "embermesh schedule update job -p path=/next");
    shown(&site.mesh[1], "job", "ticks overlap", |view| view.backup.is_some() && count(view, Fate::Overlap) > 1);
    site
}

fn seen(site: &Site, path: &str) -> usize {
    site.about(3, "/")["seen"].as_array().unwrap().iter().filter(|seen| *seen == path).count()
}

#[test]
#[ignore = "needs Python"]
fn a_tick_is_the_request_that_the_parameters_describe_and_its_fate_follows_the_response() {
    let site = Site::start(Plan::nodes(2).memory_of(1, "0"));
    let (node, user) = (&site.mesh[1], &site.user);
    site.deploy("--host a.example,b.example");
    user.types(0, r#"embermesh schedule create job web --every 1s -p method=put -p 'path=/a?b=c' -p 'body={"n":1}'"#);
    let view =
        shown(node, "job", "a tick succeeds", |view| view.last.as_ref().is_some_and(|it| it.fate == Fate::Success));
    let last = view.last.unwrap();
    let result = |id: &str| node.record(id)["response"]["result"].take();
    let about: Value = serde_json::from_str(result(&last.activation_id)["body"].as_str().unwrap()).unwrap();
    assert_eq!((&about["line"], &about["bytes"]), (&"PUT /a?b=c HTTP/1.1".into(), &7.into()));
    let headers = ["host", "x-forwarded-proto", "content-type", "x-embermesh-tick"].map(|name| &about["headers"][name]);
    assert_eq!(headers, ["a.example", "https", "application/json", &last.at]);

    for (line, fate, words) in [
        ("schedule update job -p path=/moved", Fate::Failed, "answered 302"),
        ("schedule update job -p path=/broken", Fate::Failed, "broke off"),
        ("limits set guest --invocations-per-minute 0", Fate::Refused, "guest"),
    ] {
        user.types(0, &format!("embermesh {line}"));
        shown(node, "job", line, |view| {
            view.misses.iter().any(|miss| miss.fate == fate && miss.detail.contains(words))
        });
    }
    user.types(0, "embermesh schedule pause job && embermesh limits clear guest");
    for (params, body) in [("-p path=/echo -p body=tea", "tea"), ("-p 'path=/bytes?count=999999'", &*"x".repeat(4096))]
    {
        user.types(0, &format!("embermesh schedule update job {params}"));
        assert_eq!(result(user.types(0, "embermesh schedule run job 2>/dev/null").trim())["body"], body);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_schedule_is_refused_if_its_parameters_make_no_request_or_its_service_is_another_namespaces() {
    let site = Site::start(Plan::nodes(1));
    let types = |line: &str| site.user.types(0, line);
    types("embermesh package create p --shared yes && embermesh action create p/web builtin:echo");
    types("embermesh schedule create /other/old /guest/p/web --every 1000h");
    types("embermesh schedule create old p/web --every 1000h -p kind=daily");
    types(&format!("{} --name p/web", super::DEPLOY));
    for (line, words) in [
        ("create new p/web --every 1h -p path=jobs", "`jobs` is no path"),
        ("create /other/new /guest/p/web --every 1h", "service of another namespace"),
        ("update old -p method=CONNECT", "can't send the method `CONNECT`"),
        ("run old", "has no parameter `kind`"),
        ("run /other/old", "service of another namespace"),
    ] {
        expect_words(&types(&format!("! embermesh schedule {line}")), &[words]);
    }
    types("embermesh schedule pause old");
}

#[test]
#[ignore = "needs Python"]
fn the_heir_of_a_stopping_node_sends_no_tick_until_the_open_one_has_been_answered() {
    let mut site = with_held_tick("30s");
    site.mesh[1].signal(nix::sys::signal::SIGTERM);
    let heir = shown(&site.mesh[3], "job", "a peer has it", |view| view.node.as_ref().is_some_and(|node| node != "n1"));
    shown(&site.mesh[3], "job", "ticks overlap", |view| count(view, Fate::Overlap) > count(&heir, Fate::Overlap) + 2);
    assert_eq!(seen(&site, "/next"), 0);
    site.about(3, "/release");
    site.mesh.agent(1).expect_clean_end();
    until("the schedule goes on", || seen(&site, "/next") > 0);
    site.mesh.agent(1).restart();
    assert_eq!(site.mesh[1].record(&heir.running[0])["response"]["result"]["status"], 200);
}

#[test]
#[ignore = "needs Python"]
fn the_open_tick_of_a_killed_node_is_indeterminate_and_neither_its_heir_nor_its_restart_sends_it_again() {
    let mut site = with_held_tick("3s");
    let open = shown(&site.mesh[1], "job", "one tick is open", |view| view.running.len() == 1).running.remove(0);
    let instance = site.about(3, "/")["instance"].take();
    site.mesh.agent(1).kill();
    shown(&site.mesh[3], "job", "a peer goes on", |view| {
        count(view, Fate::Indeterminate) > 0 && count(view, Fate::Success) > 0
    });
    site.mesh.agent(1).restart();
    expect_words(&site.mesh[1].record(&open).to_string(), &["indeterminate"]);
    assert_eq!(seen(&site, "/held"), usize::from(site.about(3, "/")["instance"] == instance));
}
