//! Activations are found, listed and counted at whichever node they are asked for, as behind a load balancer.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::support::agent::BINARY;
use crate::support::api::{Answer, action_path, annotation};
use crate::support::{Agent, Gate, Mesh, Plan, soon, until};

const LIST: &str = "/api/v1/namespaces/_/activations";
const UNANSWERED: &str = "x-embermesh-unanswered";
/// What a node may wait for another one, and what a busy test machine may add: it stands still for seconds at times.
const BOUND: Duration = Duration::from_secs(2 + 8);

fn path(id: &str) -> String {
    format!("{LIST}/{id}")
}

fn ids(answer: &Answer) -> Vec<String> {
    let list = answer.expect(200);
    list.as_array().unwrap().iter().map(|line| line["activationId"].as_str().unwrap().to_owned()).collect()
}

/// Calls each node in turn; the activations in the order of lists.
fn call_in_turn(mesh: &Mesh, action: &str, times: usize) -> Vec<String> {
    let nodes = mesh.agents.iter().cycle().take(times * mesh.agents.len());
    let ran = nodes.map(|agent| agent.run(action, &json!({})));
    let mut called: Vec<_> = ran.map(|ran| (ran.record["start"].as_u64(), ran.activation_id)).collect();
    called.sort_unstable_by(|a, b| b.cmp(a));
    called.into_iter().map(|(_, id)| id).collect()
}

#[test]
fn a_record_with_its_log_lines_is_found_at_every_node_as_soon_as_its_call_is_answered() {
    let mesh = Mesh::of(3);
    mesh[1].create_builtin("talk", "echo", 4);
    for (at, origin) in mesh.agents.iter().enumerate() {
        let ran = origin.run("talk", &json!({"log": format!("said at {at}")}));
        let other = &mesh.agents[(at + 1) % 3];
        let found = other.get(&path(&ran.activation_id)).expect(200);
        assert_eq!(found["response"], ran.record["response"]);
        assert!(found["logs"][0].as_str().is_some_and(|line| line.ends_with(&format!("said at {at}"))), "{found}");
        for agent in &mesh.agents {
            let part = |part: &str| agent.get(&path(&format!("{}/{part}", ran.activation_id))).expect(200);
            assert_eq!(agent.get(&path(&ran.activation_id)).expect(200), found);
            assert_eq!((&part("logs")["logs"], &part("result")), (&found["logs"], &found["response"]));
        }
        let own = format!("{}?all_nodes=false", path(&ran.activation_id));
        other.get(&own).refusal(404);
        origin.get(&own).expect(200);
    }
}

#[test]
fn lists_and_counts_are_the_meshs_and_the_same_at_every_node() {
    let mesh = Mesh::of(3);
    mesh[1].create_builtin("one", "echo", 4);
    mesh[1].create_builtin("other", "echo", 4);
    let called = call_in_turn(&mesh, "one", 4);
    let middle = mesh[1].get(&path(&called[5])).expect(200)["start"].as_u64().unwrap();
    mesh[2].run("other", &json!({}));
    for agent in &mesh.agents {
        let listed = agent.get(&format!("{LIST}?name=one"));
        assert_eq!((ids(&listed), listed.header(UNANSWERED)), (called.clone(), None));
        let whole = agent.get(&format!("{LIST}?name=one&docs=true&limit=0"));
        assert_eq!(ids(&whole), called);
        assert!(whole.json().as_array().unwrap().iter().all(|record| record["response"]["success"] == true));
        let pages = (0..4).flat_map(|page| ids(&agent.get(&format!("{LIST}?name=one&limit=3&skip={}", 3 * page))));
        assert_eq!(pages.collect::<Vec<_>>(), called);
        assert_eq!(ids(&agent.get(&format!("{LIST}?skip=13"))), Vec::<String>::new());
        let count = |query: &str| agent.get(&format!("{LIST}?count=true{query}")).expect(200)["activations"].clone();
        assert_eq!((count(""), count("&name=one"), count("&skip=5")), (json!(13), json!(12), json!(8)));
        let since = ids(&agent.get(&format!("{LIST}?name=one&since={middle}")));
        assert!(called.starts_with(&since) && since.contains(&called[5]), "{since:?}");
        let before = ids(&agent.get(&format!("{LIST}?name=one&upto={}", middle - 1)));
        assert_eq!([since, before].concat(), called);
        assert_eq!(ids(&agent.get(&format!("{LIST}?name=one&all_nodes=false"))).len(), 4);
    }
}

#[test]
fn activations_that_wait_or_run_are_listed_where_they_are_asked_for_and_found_once_they_have_ended() {
    let mesh = Plan::nodes(2).memory_of(1, "256MiB").memory_of(2, "128MiB").start();
    let gate = Gate::of(&mesh, "gated", json!({"limits": {"memory": 256}}));
    mesh[1].run("gated", &json!({}));
    gate.shut();
    let accept = || mesh[1].post(&action_path("gated"), &json!({})).expect(202)["activationId"].clone();
    let [running, waiting] = [accept(), accept()].map(|id| id.as_str().unwrap().to_owned());
    let states = |agent: &Agent| -> BTreeMap<String, Value> {
        let list = agent.get(&format!("{LIST}?unfinished=true")).expect(200);
        let open = list.as_array().unwrap().iter().filter(|line| line["unfinished"].is_object());
        open.map(|line| (line["activationId"].as_str().unwrap().to_owned(), line["unfinished"].clone())).collect()
    };
    for agent in &mesh.agents {
        let shown = soon("one runs and one waits", || {
            Some(states(agent)).filter(|shown| shown.get(&running).is_some_and(|line| line["state"] == "running"))
        });
        assert_eq!((shown.len(), &shown[&waiting]["state"]), (2, &json!("waiting")), "{shown:?}");
        assert!(shown.values().all(|line| line["node"] == "n1" && line["age"].is_u64()), "{shown:?}");
        let table = String::from_utf8(agent.cli(&["activation", "list"]).stdout).unwrap();
        let line = |id: &str| table.lines().find(|line| line.starts_with(id)).unwrap_or_default().to_owned();
        assert!(line(&running).contains(" running ") && line(&waiting).contains(" waiting "), "{table}");
        assert_eq!(ids(&agent.get(LIST)).len(), 1, "OpenWhisk's clients would take them for ended");
        let told = agent.get(&path(&waiting)).refusal(404);
        assert!(told.contains("has not ended") && told.contains("n1"), "{told}");
    }
    gate.open();
    for id in [&running, &waiting] {
        assert_eq!(mesh[2].record(id)["response"]["status"], "success");
    }
    assert_eq!(states(&mesh[2]), BTreeMap::new());
}

#[test]
fn a_node_that_does_not_answer_is_named_within_the_bound() {
    let mut mesh = Mesh::of(3);
    mesh[1].create_builtin("kept", "echo", 4);
    call_in_turn(&mesh, "kept", 2);
    let lost = &ids(&mesh[3].get(&format!("{LIST}?all_nodes=false")))[0];
    let expect_named = |mesh: &Mesh| {
        let began = Instant::now();
        let listed = mesh[1].get(LIST);
        assert!(began.elapsed() < BOUND, "the list took {:?}", began.elapsed());
        assert_eq!((ids(&listed).len(), listed.header(UNANSWERED)), (4, Some("n3")));
        let counted = mesh[2].get(&format!("{LIST}?count=true"));
        assert_eq!((counted.expect(200), counted.header(UNANSWERED)), (json!({"activations": 4}), Some("n3")));
        let began = Instant::now();
        let missed = mesh[2].get(&path(lost));
        assert!(began.elapsed() < BOUND, "the search took {:?}", began.elapsed());
        assert_eq!(missed.header(UNANSWERED), Some("n3"));
        assert!(missed.refusal(404).contains("did not answer: n3"), "{missed}");
        let output = mesh[1].cli(&["activation", "list"]);
        let remarks = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success() && remarks.contains("no answer from n3"), "{remarks}");
    };
    mesh[3].signal(Signal::SIGSTOP);
    expect_named(&mesh);
    mesh[3].signal(Signal::SIGCONT);
    mesh.heals("a node stood still");
    until("what it has is found again", || mesh[1].get(&path(lost)).status == 200);
    let listed = mesh[1].get(LIST);
    assert_eq!((ids(&listed).len(), listed.header(UNANSWERED)), (6, None));
    mesh.agent(3).kill();
    expect_named(&mesh);
    until("its death is known", || mesh.sees(1, "n3", "dead") && mesh.sees(2, "n3", "dead"));
    expect_named(&mesh);
    mesh.agent(3).restart();
    mesh.await_all_live();
    assert_eq!(annotation(&mesh[1].get(&path(lost)).expect(200), "path"), json!("guest/kept"));
}

#[test]
fn who_polls_through_a_load_balancer_sees_each_activation_once() {
    let mesh = Mesh::of(3);
    mesh[1].create_builtin("polled", "echo", 4);
    let mut called = call_in_turn(&mesh, "polled", 1);
    let balancer = balance(mesh.agents.iter().map(|agent| agent.settings.api).collect());
    let mut poll = Command::new(BINARY)
        .args(format!("--api http://{balancer} -o json activation poll --since 1h --exit 5m").split(' '))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(poll.stdout.take().unwrap()).lines();
    let mut shown = lines.map(|line| {
        let record: Value = serde_json::from_str(&line.unwrap()).unwrap();
        record["activationId"].as_str().unwrap().to_owned()
    });
    let mut seen: Vec<String> = shown.by_ref().take(called.len()).collect();
    for _ in 0..3 {
        let more = call_in_turn(&mesh, "polled", 2);
        seen.extend(shown.by_ref().take(more.len()));
        called.extend(more);
    }
    kill(Pid::from_raw(i32::try_from(poll.id()).unwrap()), Signal::SIGINT).unwrap();
    assert!(poll.wait().unwrap().success());
    assert_eq!(shown.count(), 0, "more than there are");
    seen.sort_unstable();
    called.sort_unstable();
    assert_eq!(seen, called);
}

/// Sends each call to the next node; for calls without a body.
fn balance(nodes: Vec<SocketAddr>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for (client, node) in listener.incoming().zip(nodes.iter().copied().cycle()) {
            thread::spawn(move || pass(client?, node));
        }
    });
    address
}

fn pass(mut client: TcpStream, node: SocketAddr) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        client.read_exact(&mut byte)?;
        head.extend(byte);
    }
    // The next call is to come to another node.
    head.truncate(head.len() - 2);
    head.extend(b"connection: close\r\n\r\n");
    let mut server = TcpStream::connect(node)?;
    server.write_all(&head)?;
    io::copy(&mut server, &mut client)?;
    Ok(())
}
