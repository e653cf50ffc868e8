//! Limits on calls, their bytes and their connections.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::json;

use super::{home, in_use, limit, plan, says};
use crate::support::api::{action_path, blocking};
use crate::support::{Gate, SOON, Settings, at_once, expect_words, soon, until};

#[test]
fn five_nodes_hold_a_rate_across_the_death_of_its_home_and_throttle_nothing_below_it() {
    let mut mesh = plan(5).start();
    let home = home(&mesh[1]);
    let others: Vec<_> = (1..=5).filter(|n| *n != home).collect();
    mesh[1].create_builtin("echo", "echo", 8);
    limit(&mesh, "--invocations-per-minute 100");
    mesh[others[0]].run("echo", &json!({}));
    at_once(4, |n| (0..10).for_each(|_| drop(mesh[others[n]].run("echo", &json!({})))));

    mesh.agent(home).kill();
    until("all have another home", || others.iter().all(|n| mesh.sees(*n, &format!("n{home}"), "dead")));
    (0..49).for_each(|_| drop(mesh[others[3]].run("echo", &json!({}))));
    let answers = at_once(40, |n| mesh[others[n % 4]].post(&blocking("echo"), &json!({})));
    let (served, refused): (Vec<_>, Vec<_>) = answers.iter().partition(|answer| answer.status == 200);
    assert!((5..=15).contains(&served.len()), "{} after 90", served.len());
    for answer in refused {
        expect_words(&answer.refusal(429), &["Too many requests in the last minute", "allowed: 100", "try again in"]);
        assert!((1..=60).contains(&answer.header("retry-after").unwrap().parse::<u64>().unwrap()));
    }
}

#[test]
fn accepted_calls_count_as_concurrent_at_every_node_until_they_end() {
    let mesh = plan(2).start();
    let gate = Gate::of(&mesh, "held", json!({}));
    limit(&mesh, "--concurrent-invocations 2");
    gate.shut();
    [1, 2].into_iter().for_each(|n| drop(mesh[n].post(&action_path("held"), &json!({})).expect(202)));
    for n in [1, 2] {
        let refusal = mesh[n].post(&blocking("held"), &json!({})).refusal(429);
        expect_words(&refusal, &["Too many concurrent requests in flight (count: 2, allowed: 2)"]);
    }
    gate.open();
    until("both have ended", || in_use(&mesh[1])["used"]["concurrent_invocations"] == 0);
    at_once(2, |_| mesh[2].run("held", &json!({})));
}

#[test]
fn a_sequence_counts_once_and_a_web_call_counts_too() {
    let mesh = plan(1).start();
    says(&mesh[1], 0, "action create echo builtin:echo --web true");
    says(&mesh[1], 0, "action create twice --sequence echo,echo");
    limit(&mesh, "--concurrent-invocations 2 --invocations-per-minute 2");
    mesh[1].run("twice", &json!({}));
    assert_eq!([(); 2].map(|()| mesh[1].get("/api/v1/web/guest/default/echo.json").status), [200, 429]);
    says(&mesh[1], 0, "limits clear guest");
    mesh[1].run("twice", &json!({}));
}

#[test]
fn parameters_beyond_the_queued_bytes_are_refused_until_earlier_calls_have_ended() {
    let mesh = plan(1).start();
    let (gate, params) = (Gate::of(&mesh, "held", json!({})), json!({"x": "x".repeat(3000)}));
    limit(&mesh, "--queued-bytes 4KiB");
    gate.shut();
    mesh[1].post(&action_path("held"), &params).expect(202);
    expect_words(&mesh[1].post(&blocking("held"), &params).refusal(429), &["`queued_bytes`", "allowed: 4096"]);
    gate.open();
    until("the first has ended", || in_use(&mesh[1])["used"]["queued_bytes"] == 0);
    mesh[1].run("held", &params);
}

#[test]
fn idle_connections_keep_out_their_namespaces_calls_but_not_its_operator() {
    let mesh = plan(1).start();
    says(&mesh[1], 0, "limits set shop --connections 2");
    says(&mesh[1], 0, "action create /shop/echo builtin:echo");
    let call = "/api/v1/namespaces/shop/actions/echo?blocking=true";
    let idle = [(); 2].map(|()| {
        let (mut stream, mut status) = (TcpStream::connect(mesh[1].settings.api).unwrap(), [0; 12]);
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.write_all(format!("POST {call} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).unwrap();
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        stream
    });
    expect_words(&mesh[1].post(call, &json!({})).refusal(429), &["`connections`", "allowed: 2"]);
    mesh[1].get("/api/v1/namespaces/shop/actions").expect(200);
    drop(idle);
    until("there is a place again", || mesh[1].post(call, &json!({})).status == 200);
}

#[test]
fn the_example_with_its_own_policy_throttles_a_namespace_that_has_spent_its_credits() {
    let example = |node: Settings| Settings { program: node.program.with_file_name("examples/credits"), ..node };
    let mesh = plan(2).each(example).start();
    mesh[1].create_builtin("sleep", "sleep", 1);
    limit(&mesh, "--custom credits=100");
    let call = |n: usize| mesh[n].post(&blocking("sleep"), &json!({"ms": 200}));
    call(1).expect(200);
    for n in [1, 2] {
        let refused = soon("the credits are spent", || Some(call(n)).filter(|answer| answer.status != 200));
        expect_words(&refused.refusal(429), &["of its 100 MB·s in the last minute"]);
    }
}
