//! The live page in a real browser.

use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::json;

use super::{builtin, create, with_front_door};
use crate::support::{Browser, Mesh, Plan, container_path};

const MARKUP: &str = "<b id=planted>bold</b>";

fn page(mesh: &Mesh) -> Browser {
    let mut browser = Browser::start(Command::new("sh"));
    browser.open(&format!("http://{}/ui", mesh[2].settings.api));
    browser
}

#[test]
#[ignore = "needs Chromium"]
fn on_a_phone_the_overview_leads_to_a_failed_calls_log_and_says_when_nodes_are_lost() {
    let mut mesh = with_front_door().start();
    let mut page = page(&mesh);
    page.ask(
        "Emulation.setDeviceMetricsOverride",
        json!({"width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": true}),
    );
    page.sees("No function yet");
    ["echo", "fail"].into_iter().for_each(|name| create(&mesh, name, builtin(name)));
    mesh[2].invoke("fail", &json!({"log": MARKUP}));
    page.sees("1 (100 %)");
    for line in
        ["trigger create ordered", "rule create bill ordered echo", "schedule create later ordered --at 2200-01-01"]
    {
        super::says(&mesh[1], 0, line);
    }
    ["bill → echo", "2200-01-01T00:00:00"].into_iter().for_each(|text| page.sees(text));
    assert_eq!(page.eval("document.documentElement.scrollWidth"), 360);
    page.fill("input", "FAI");
    page.until("!document.body.innerText.includes('guest/echo') && document.activeElement.value === 'FAI'");
    page.press("td a", "guest/fail");
    page.sees("1 cold: no node had a container");
    page.press("[data-key=Activations] td a", "");
    page.sees(MARKUP);
    page.sees("told to fail");
    assert_eq!(page.eval("!document.getElementById('planted')"), true);

    page.press("nav a", "guest");
    page.press("td a", "guest/echo");
    page.fill("textarea", r#"{"log": "by the form"}"#);
    page.press("button", "Invoke");
    page.sees("stdout: by the form");
    page.sees("lease\tn1");

    page.press("nav a", "Embermesh");
    mesh.agent(1).kill();
    page.sees("No answer from n1");
    mesh[2].signal(Signal::SIGSTOP);
    page.sees("This page has lost n2");
    mesh[2].signal(Signal::SIGCONT);
    page.until("!document.body.innerText.includes('has lost')");
}

#[test]
#[ignore = "needs Chromium"]
fn a_veto_is_seen_to_arrive_and_commands_for_another_node_ask_first() {
    let mesh = Plan::nodes(2)
        .holding_windows()
        .set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "10m")
        .set("EMBERMESH_PROTOCOL_MAX_HOLD", "5m")
        .start();
    let [kept, _] = ["kept", "other"].map(|name| {
        create(&mesh, name, builtin("echo"));
        mesh[1].run(name, &json!({}))
    });
    let mut page = page(&mesh);
    let remove = || mesh[1].post(&container_path(kept.container(), "remove"), &json!({}));
    mesh.in_window(2, remove, |intent| {
        page.sees("n1 intends to remove kept");
        mesh[2].post(&format!("/mesh/v1/intents/{intent}/veto"), &json!({}));
        page.sees("vetoed by n2");
        page.press("a.block", "kept");
        page.press("button", "Veto …");
        page.press("dialog button", "Veto");
        page.sees("vetoed by n1, n2");
    });
    page.sees("A veto of n1 (operator), n2 (operator) keeps it for");

    page.press("dd a", "n1");
    page.press("button", "Drain …");
    page.press("dialog button", "Go back");
    page.press("a.block", "other");
    page.press("button", "Pause …");
    page.press("dialog button", "Pause");
    page.sees("Its removal is proposed in");
    assert_eq!(mesh[1].status()["draining"], false);
    page.press("dd a", "n1");
    page.press("button", "Drain …");
    page.press("dialog button", "Drain");
    page.sees("the node is empty");
}
