//! The live page in a real browser.

use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::json;

use super::{builtin, create, with_front_door};
use crate::services::Site;
use crate::support::user::User;
use crate::support::{Background, Browser, Mesh, Plan, container_path, soon, until};

const MARKUP: &str = "<b id=planted>bold</b>";

/// It comes through `embermesh ui`, which has to pass on all that it asks for.
fn page_of_command(mesh: &Mesh) -> (Browser, Background) {
    let line = format!("exec embermesh ui --no-browser --api {}", mesh[2].settings.api);
    let mut ui = Background::start(&mut User::of(mesh).shell(&line));
    let mut browser = Browser::start(Command::new("sh"));
    browser.open(&ui.first_line());
    (browser, ui)
}

fn page(mesh: &Mesh) -> Browser {
    let mut browser = Browser::start(Command::new("sh"));
    browser.open(&format!("http://{}/ui", mesh[2].settings.api));
    browser
}

/// A script for the rectangle of the visible element with that text.
fn place(selector: &str, text: &str) -> String {
    let all = format!("[...document.querySelectorAll({selector:?})]");
    format!("{all}.find(e => e.offsetWidth && e.textContent === {text:?})?.getBoundingClientRect()")
}

#[test]
#[ignore = "needs Chromium"]
fn colours_follow_the_latest_calls_and_the_memory_headline_is_what_is_in_use() {
    let mesh = Plan::nodes(2).set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "10m").start();
    for (name, main) in [("good", "echo"), ("bad", "fail"), ("mended", "fail")] {
        create(&mesh, name, builtin(main));
        mesh[1].invoke(name, &json!({}));
    }
    let mut page = page(&mesh);
    let desktop = json!({"width": 1280, "height": 800, "deviceScaleFactor": 1, "mobile": false});
    page.ask("Emulation.setDeviceMetricsOverride", desktop);
    page.sees("2 functions are failing");
    mesh[2].put("/api/v1/namespaces/_/actions/mended?overwrite=true", &json!({"exec": builtin("echo")})).expect(200);
    soon("its later calls count alone", || {
        ["good", "bad", "mended"].into_iter().for_each(|name| drop(mesh[2].invoke(name, &json!({}))));
        page.text().contains("guest/mended\trecovered").then_some(())
    });
    ["1 function is failing: guest/bad", "guest/good\tok", "guest/bad\tfailing"]
        .into_iter()
        .for_each(|it| page.sees(it));
    let colour = |name| {
        let block = format!("[...document.querySelectorAll('a.block')].find(e => e.textContent === '{name}')");
        format!("getComputedStyle({block}).borderColor")
    };
    let only_bad_differs = format!("{} === {} && {0} !== {}", colour("good"), colour("mended"), colour("bad"));
    // A node that an overloaded host starves gives its containers up, so the calls go on.
    soon("only the failing function's block has another colour", || {
        ["good", "bad", "mended"].into_iter().for_each(|name| drop(mesh[2].invoke(name, &json!({}))));
        (page.eval(&only_bad_differs) == true).then_some(())
    });
    page.until(
        "(card => card.innerText.split(card.querySelector('.big').innerText + ' in use').length === 2)\
         (document.querySelector('[data-key=Memory]'))",
    );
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
    page.until(&format!("{}.bottom < 700", place(".alarm", "1 function is failing: guest/fail")));
    page.until(&format!("{}.right <= 360", place("td", "1 (100 %)")));
    page.until(&format!("{}.bottom < 700", place("td a", "guest/fail")));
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
    page.sees("lease\nn1");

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
    let [kept, awake, _] = ["kept", "awake", "other"].map(|name| {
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
    page.sees("n1 did not remove guest/kept: n1, n2 vetoed");

    page.press("dd a", "n1");
    let pause = || mesh[1].post(&container_path(awake.container(), "pause"), &json!({}));
    mesh.in_window(1, pause, |_| {
        mesh[2].post(&format!("/mesh/v1/nodes/n1/containers/{}/veto", awake.container()), &json!({}));
        page.sees("n1 intends to pause awake vetoed by n1");
    });
    page.sees("n1 did not pause guest/awake: n1 vetoed");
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

#[test]
#[ignore = "needs Chromium and Python"]
fn on_a_phone_a_failing_service_shows_its_requests_its_output_and_what_is_deployed() {
    let site = Site::start(with_front_door());
    site.deploy("--instances 1 --no-pause --ready /ready");
    let (mut page, _ui) = page_of_command(&site.mesh);
    let phone = json!({"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": true});
    page.ask("Emulation.setDeviceMetricsOverride", phone);
    site.about(2, "/break?how=503");
    site.curl(2, 0, "/basket?secret");
    page.press(".alarm a", "guest/web");
    for text in [
        "GET /basket",
        "The server gave this status.",
        "1 × 5xx from the server",
        "the container fails its readiness check: GET /ready answers 503",
        "exec python3 server.py",
        "http://web.guest.localhost:",
        "0.0.1",
    ] {
        page.sees(text);
    }
    assert!(!page.text().contains("Invoke"));
    page.until("document.documentElement.scrollWidth <= 390");
}

#[test]
#[ignore = "needs Chromium and Python"]
fn a_service_shows_where_its_volume_is_and_the_age_of_its_copy() {
    let site = Site::with_volume(Plan::nodes(2));
    site.await_copy();
    let (mut page, _ui) = page_of_command(&site.mesh);
    page.press("td a", "guest/web (service)");
    page.sees("MiB on n1; its copy on n2 is");
    page.until(r"/is \d+ min old/.test(document.body.innerText)");
}

#[test]
#[ignore = "needs Chromium and Python"]
fn a_service_of_a_lost_node_is_shown_as_down_with_its_copy_and_the_command() {
    let site = Site::with_lost_volume();
    let mut page = page(&site.mesh);
    page.until("document.querySelector('td .health')?.textContent == 'down'");
    page.sees("The copy on n2 has the writes up to");
    page.press("td a", "guest/web (service)");
    page.sees("Deployment");
    page.sees("embermesh volume recover web --namespace guest");
}

#[test]
#[ignore = "needs Chromium and Python"]
fn the_page_and_doctor_name_a_crash_loop_until_another_revision_is_deployed() {
    let site = Site::start(with_front_door());
    let user = User::of(&site.mesh);
    let ends = "import http.server as h, os\nh.HTTPServer(('127.0.0.1', int(os.environ['PORT'])), h.SimpleHTTPRequestHandler).handle_request()";
    user.saves("web/once.py", ends);
    user.types(0, "embermesh deploy web --min-warm 1 --run 'python3 once.py; sleep 1'");
    let (mut page, _ui) = page_of_command(&site.mesh);
    page.sees("crash loop");
    let is_named = |node: usize| {
        let said = user.types(0, &format!("embermesh doctor --api {} || true", site.mesh[node].settings.api));
        said.contains("guest/web is in a crash loop")
    };
    until("the doctors of both nodes name it", || is_named(1) && is_named(2));
    site.deploy("");
    until("it is no longer named", || !is_named(1));
}
