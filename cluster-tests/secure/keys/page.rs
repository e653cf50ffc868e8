//! `embermesh ui` in a real browser.

use super::Site;
use crate::support::{Background, Browser};

#[test]
#[ignore = "needs root and Chromium"]
fn the_page_shows_and_does_only_what_its_key_allows() {
    let site = Site::new(1);
    site.node().sh(
        "for a in /shop/cart /guest/payroll; do embermesh action create $a builtin:echo; embermesh invoke $a; done",
    );
    let (key, api) = (site.key("shop --read-only"), site.node().ip.to_string());
    let mut ui = Background::start(&mut site.user().embermesh(&[
        "ui",
        "--no-browser",
        "--api",
        &api,
        "--auth",
        &key,
        "--ca",
        &site.pin,
    ]));
    let (url, mut page) = (ui.first_line(), Browser::start(site.user().command("sh")));
    let bare = url.split_once('#').unwrap().0;
    page.open(bare);
    page.sees("You are not signed in");
    page.open(&url);
    page.press("td a", "shop/cart");
    page.press("button", "Invoke");
    page.sees("not authorized");
    assert_eq!(page.eval("document.cookie"), "");
    page.open(&format!("{bare}#namespace=guest"));
    page.until("document.querySelector('#trouble').innerText.includes('not authorized')");

    for request in ["GET /mesh/v1/overview", "GET /metrics"] {
        let shown = site.expect(200, &key, request);
        assert!(shown.contains("cart") && !shown.contains("payroll") && !shown.contains("container_id"), "{shown}");
    }
    for request in ["GET /mesh/v1/overview?node=host1", "POST /mesh/v1/namespaces/shop/cancel"] {
        site.expect(403, &key, request);
    }
    page.open(&format!("{bare}#"));
    page.sees("shop/cart");
    site.node().ok(&["key", "revoke", &key]);
    page.sees("You are not signed in");
}

#[test]
#[ignore = "needs root, Python and Chromium"]
fn the_owner_of_a_service_sees_its_output_its_deployment_and_its_volume() {
    let site = Site::new(1);
    site.node().sh(
        "mkdir web; touch web/a; embermesh deploy web --name /shop/web --volume --run 'python3 -m http.server $PORT'",
    );
    let line = format!("ui --no-browser --api {} --auth {} --ca {}", site.node().ip, site.key("shop"), site.pin);
    let mut ui = Background::start(&mut site.user().embermesh(&Vec::from_iter(line.split(' '))));
    let mut page = Browser::start(site.user().command("sh"));
    page.open(&ui.first_line());
    page.press("td a", "shop/web (service)");
    for text in ["Serving HTTP", "python3 -m http.server", "on host1", "0.0.1"] {
        page.sees(text);
    }
    assert!(!page.text().contains("forwards only"));
}
