//! Services are charged what they use.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::{SERVER, Site, read_until};
use crate::mesh::growth::{start_hog, take_the_reserve, with_short_stalls};
use crate::support::{Plan, expect_words, until};

#[test]
#[ignore = "needs root and Python"]
fn a_third_app_is_served_beside_two_whose_idle_streams_stay_open() {
    let site = Site::start(Plan::nodes(1).memory("1GiB"));
    let tabs = ["one", "two"].map(|name| {
        deploy(&site, name, "--memory 512");
        get(&site, name, "/events?every=600")
    });
    site.deploy("--memory 512");
    site.about(1, "/");
    site.await_busy_slots(2);
    drop(tabs);
}

#[test]
#[ignore = "needs root and Python"]
fn a_stalled_request_outlasts_its_timeout_until_a_neighbours_stream_has_given_way() {
    let site = Site::start(Plan::nodes(1).memory("400MiB"));
    site.deploy("--memory 256 --timeout 5s");
    let _keeps_web_running = get(&site, "web", "/events?every=600");
    deploy(&site, "hog", "--memory 256");
    let _keeps_hog_running = get(&site, "hog", "/events?every=600");
    get(&site, "hog", "/take?mb=200");
    let began = Instant::now();
    get(&site, "web", "/take?mb=200");
    assert!(began.elapsed() > Duration::from_secs(5), "the request was not stalled beyond its timeout");
}

#[test]
#[ignore = "needs root and Python"]
fn a_request_that_times_out_in_a_stall_says_so_at_a_peer_too() {
    let site = Site::start(with_short_stalls(Plan::nodes(2).memory_of(1, "400MiB").memory_of(2, "128MiB")));
    site.deploy("--memory 256 --timeout 4s");
    let _keeps_web_running = get(&site, "web", "/events?every=600");
    start_hog(&site.mesh[1]);
    take_the_reserve(&site.mesh[1], 15_000);
    expect_words(&site.curl(2, 0, "/take?mb=200"), &["no response within 4s", "for the node's memory"]);
    until("the hog has ended", || site.mesh[1].status()["owed"] == 0);
}

fn deploy(site: &Site, name: &str, options: &str) {
    site.user.saves(&format!("{name}/server.py"), SERVER);
    site.user.types(0, &format!("embermesh deploy {name} --run 'exec python3 server.py' {options}"));
}

fn get(site: &Site, name: &str, path: &str) -> TcpStream {
    let mut stream = site.send(1, &format!("GET {path} HTTP/1.1\r\nHost: {name}.guest.localhost\r\n\r\n"));
    expect_words(&read_until(&mut stream, "\r\n\r\n"), &[" 200 "]);
    stream
}

#[test]
#[ignore = "needs root and Python"]
fn a_server_outlives_a_child_that_the_kernel_kills_and_its_log_tells_of_that() {
    let site = Site::start(Plan::nodes(1));
    site.user.saves("web/greedy.py", "b'x' * (300 << 20)");
    site.user.types(0, "embermesh deploy web --memory 128 --run 'python3 greedy.py; GREETING=$? python3 server.py'");
    until("the log tells of it", || site.user.types(0, "embermesh action logs web").contains("has killed a process"));
    assert_eq!(site.about(1, "/")["greeting"], "137");
    assert!(!site.user.types(0, "embermesh action logs web").contains("has ended"));
}
