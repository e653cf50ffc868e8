//! What whole-system tests share: real agents on loopback, their API, and what the host sees of them.
//!
//! A [`Mesh`] owns its agents and their folder. On drop it stops the agents, checks for leftovers, and checks their
//! histories against the protocol's invariants. If the test has failed, it kills the agents and prints their logs.

pub(crate) mod agent;
pub(crate) mod api;
mod background;
mod browser;
pub(crate) mod clients;
pub(crate) mod closed_loop;
pub(crate) mod disk;
pub(crate) mod faults;
pub(crate) mod gate;
pub(crate) mod hosts;
mod locks;
pub(crate) mod mesh;
pub(crate) mod network;
pub(crate) mod place;
pub(crate) mod program;
pub(crate) mod silence;
pub(crate) mod swap;
pub(crate) mod user;
pub(crate) mod window;

use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

pub(crate) use agent::{Agent, Start};
pub(crate) use api::{Answer, Api, Ran, container_path};
pub(crate) use background::Background;
pub(crate) use browser::Browser;
pub(crate) use clients::Clients;
pub(crate) use embermesh::lab::harness::processes::state;
pub(crate) use embermesh::lab::harness::{AgentSettings as Settings, POLL_INTERVAL, poll};
pub(crate) use gate::Gate;
pub(crate) use hosts::{Host, Hosts};
pub(crate) use locks::take_turn;
pub(crate) use mesh::{Mesh, Plan, healed};
pub(crate) use network::Network;
pub(crate) use place::Place;

/// The default deadline. It allows for a machine and a Docker engine that are busy with other tests.
pub(crate) const SOON: Duration = Duration::from_secs(60);

/// Whether the test has a quiet machine. CI gives one to the tests in modules named `timed`; `cargo test` can't.
pub(crate) fn is_quiet() -> bool {
    std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile.ends_with("timed"))
}

/// What the machine may add to a duration that a test bounds. Beside other tests it stands still for seconds at times.
pub(crate) fn slack() -> Duration {
    Duration::from_secs(if is_quiet() { 3 } else { 8 })
}

/// Polls until `look` returns a value. Panics with `what` after `limit`.
#[track_caller]
pub(crate) fn within<T>(limit: Duration, what: &str, look: impl FnMut() -> Option<T>) -> T {
    let Some(seen) = poll(limit, look) else { panic!("not within {limit:?}: {what}") };
    seen
}

/// Like `within`, with the default deadline.
#[track_caller]
pub(crate) fn soon<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    within(SOON, what, look)
}

/// Waits until `holds`.
#[track_caller]
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    soon(what, || holds().then_some(()));
}

/// Lets this process hold thousands of connections.
pub(crate) fn allow_all_files() {
    let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files).unwrap();
}

/// Makes `count` calls at the same moment. Returns their outcomes in order.
pub(crate) fn at_once<T: Send>(count: usize, call: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let barrier = Barrier::new(count);
    thread::scope(|scope| {
        let one = |number| {
            let (barrier, call) = (&barrier, &call);
            scope.spawn(move || {
                barrier.wait();
                call(number)
            })
        };
        let calls: Vec<_> = (0..count).map(one).collect();
        calls.into_iter().map(|call| call.join().unwrap()).collect()
    })
}

/// Counts the distinct values.
pub(crate) fn distinct<T: Ord>(all: impl IntoIterator<Item = T>) -> usize {
    all.into_iter().collect::<std::collections::BTreeSet<_>>().len()
}

/// Fails unless all of the words are in the text.
#[track_caller]
pub(crate) fn expect_words(text: &str, words: &[&str]) {
    for word in words {
        assert!(text.contains(word), "no `{word}` in: {text}");
    }
}
