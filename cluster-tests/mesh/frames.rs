//! Runs on a held lease travel as frames, not as gRPC calls.

use serde_json::json;

use crate::support::{Agent, Plan, until};

#[test]
fn two_agents_open_a_connection_for_frames_and_send_their_runs_over_it() {
    let plan = Plan::nodes(2)
        .set("EMBERMESH_PROTOCOL_TTL", "30s")
        .set("EMBERMESH_PROTOCOL_GRACE", "1s")
        .set("EMBERMESH_LOG", "info,h2::codec::framed_read=debug");
    let mesh = plan.start();
    let (owner, holder) = (&mesh[1], &mesh[2]);
    owner.create_builtin("shared", "echo", 8);
    let first = owner.run("shared", &json!({}));
    mesh.hears_of_container(2, 1);
    let grpc_calls_for = |runs: usize| {
        let before = grpc_calls(owner);
        (0..runs).for_each(|_| assert_eq!(holder.run("shared", &json!({})).container(), first.container()));
        grpc_calls(owner) - before
    };
    assert!(grpc_calls_for(1) > 0, "the Reserve is a gRPC call");
    until("runs need no gRPC call", || grpc_calls_for(20) == 0);
}

/// The HTTP/2 requests that the agent has logged.
fn grpc_calls(agent: &Agent) -> usize {
    agent.log().matches("frame=Headers").count()
}
