//! A service grows by what its containers really take.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use super::{Site, read_until};
use crate::support::{Plan, SOON, at_once, expect_words};

/// Eight callers at two nodes send one request after the other, until `is_done` holds for their number of rounds.
fn call_until(site: &Site, path: &str, is_done: impl Fn(usize) -> bool + Sync) {
    let has_ended = AtomicBool::new(false);
    let began = Instant::now();
    at_once(8, |caller| {
        for round in (1..).take_while(|_| !has_ended.load(Relaxed)) {
            assert!(began.elapsed() < 2 * SOON, "the load has had no effect");
            expect_words(&read_until(&mut site.begin_get(1 + caller % 2, path), "]}"), &[" 200 "]);
            has_ended.fetch_or(caller == 0 && is_done(round), Relaxed);
        }
    });
}

fn containers(site: &Site) -> usize {
    site.mesh[1].containers().len() + site.mesh[2].containers().len()
}

#[test]
#[ignore = "needs Python"]
fn a_server_with_one_worker_gets_more_containers() {
    let site = Site::start(Plan::nodes(2));
    site.deploy("");
    let is_learnt = || site.user.types(0, "embermesh action get web").contains("work on 1 at once");
    call_until(&site, "/?alone=0.2", |_| containers(&site) >= 3 && is_learnt());
}

#[test]
#[ignore = "needs Python"]
fn a_server_whose_requests_are_slow_without_queueing_keeps_one_container() {
    let site = Site::start(Plan::nodes(2));
    site.deploy("");
    let owner = if site.mesh[1].containers().is_empty() { 2 } else { 1 };
    site.mesh.hears_of_container(3 - owner, owner);
    call_until(&site, "/?sleep=1", |round| round == 5);
    assert_eq!(containers(&site), 1);
}
