//! Agents that run out of file descriptors.

use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use serde_json::json;

use crate::support::{Agent, Mesh, Place, Settings, Start as _, until};

/// Long enough to show that the API goes on retrying a failing `accept` beyond half a minute.
const SHORTAGE: Duration = Duration::from_secs(32);
/// The usual soft limit of a login.
const USUAL: u64 = 1_024;

#[test]
fn an_agent_that_had_no_file_left_for_half_a_minute_serves_again() {
    let place = Place::new();
    let wrapper = ["prlimit".to_owned(), format!("--nofile={USUAL}:")].into();
    let mesh = Mesh { agents: vec![Settings { wrapper, ..Settings::new(&place, "n1") }.start()], place };
    mesh[1].create_builtin("there", "echo", 1);
    mesh[1].run("there", &json!({}));
    let allowed = files(&mesh[1]);
    assert_eq!(allowed.0, allowed.1, "it takes all that it may have");
    allow(&mesh[1], 0);
    let _caller = TcpStream::connect(mesh[1].settings.api).unwrap();
    until("it can't accept", || mesh[1].log().contains("no connection can be accepted"));
    thread::sleep(SHORTAGE);
    allow(&mesh[1], allowed.0);
    mesh[1].run("there", &json!({}));
}

/// An agent's soft and hard limits on open files.
fn files(agent: &Agent) -> (u64, u64) {
    let limits = fs::read_to_string(format!("/proc/{}/limits", agent.pid())).unwrap();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let mut figures = line.split_whitespace().map(|figure| figure.parse().unwrap_or(u64::MAX));
    (figures.next().unwrap(), figures.next().unwrap())
}

fn allow(agent: &Agent, files: u64) {
    let (pid, most) = (agent.pid().to_string(), format!("--nofile={files}:"));
    assert!(Command::new("prlimit").args(["--pid", &pid, &most]).status().unwrap().success());
}
