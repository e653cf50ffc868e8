//! Actions that are slow to start: their prices and their successors.

use serde_json::{Value, json};

use crate::support::api::action_path;
use crate::support::user::User;
use crate::support::{Agent, Mesh, Plan, at_once, distinct, expect_words, soon, until};

const DEPLOY: &str = "embermesh deploy builtin:echo --name model --concurrency 50 --env load_ms 5000";

fn with_model(nodes: usize, command: &str) -> (Mesh, User) {
    let mesh = Plan::nodes(nodes)
        .set("EMBERMESH_PROTOCOL_DRAIN_DEADLINE", "30s")
        .set("EMBERMESH_PROTOCOL_WINDOW", "2s")
        .start();
    let user = User::of(&mesh);
    user.types(0, command);
    mesh.await_action("model");
    (mesh, user)
}

fn start_ms(agent: &Agent) -> Option<u64> {
    agent.get(&format!("{}?price=true", action_path("model"))).json()["price"]["start_ms"].as_u64()
}

fn warm(agent: &Agent) -> Vec<Value> {
    agent.containers().into_iter().filter(|c| c["action"] == "model" && c["state"] == "warm").collect()
}

#[test]
fn a_node_that_never_ran_an_action_knows_its_price_also_alone_after_a_restart() {
    let (mut mesh, user) = with_model(2, DEPLOY);
    assert!(soon("the price is gossiped", || start_ms(&mesh[2])) >= 5_000);
    expect_words(&user.types(0, "embermesh action get model"), &["price", "starts in"]);
    let on_page = &mesh[2].get("/mesh/v1/overview").expect(200)["functions"][0];
    assert!(on_page["price"]["start_ms"].as_u64() >= Some(5_000), "{on_page}");
    mesh.agent(1).kill();
    mesh.agent(2).halt();
    mesh.agent(2).restart();
    assert!(start_ms(&mesh[2]) >= Some(5_000));
}

#[test]
fn first_calls_at_three_nodes_wait_for_the_start_that_is_on_its_way() {
    let (mesh, _) = with_model(3, "embermesh action create model builtin:echo --concurrency 50 --env load_ms 8000");
    mesh[1].post(&action_path("model"), &json!({})).expect(202);
    [2, 3].into_iter().for_each(|at| mesh.hears_of_container(at, 1));
    assert_eq!(distinct(at_once(3, |n| mesh[n + 1].run("model", &json!({})).container().to_owned())), 1);
    assert_eq!(mesh.agents.iter().map(|agent| agent.containers().len()).sum::<usize>(), 1);
}

#[test]
fn a_draining_node_serves_until_the_successor_is_warm_and_shows_that() {
    let (mesh, user) = with_model(2, DEPLOY);
    soon("the price is gossiped", || start_ms(&mesh[2]));
    mesh[1].run("model", &json!({}));
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| user.types(0, "embermesh drain"));
        until("the successor starts", || !mesh[2].containers().is_empty());
        assert_eq!(mesh[2].run("model", &json!({})).node(), "n1");
        expect_words(&drain.join().unwrap(), &["1 container(s) serve until their successors are warm"]);
    });
    assert_eq!((mesh[1].containers().len(), warm(&mesh[2]).len()), (0, 1));
}

#[test]
fn a_full_node_offers_its_only_copy_to_a_new_node_and_keeps_it_until_the_memory_is_needed() {
    let mut mesh = Plan::nodes(1).memory("512MiB").set("EMBERMESH_PROTOCOL_PAUSE_GRACE", "200ms").start();
    let user = User::of(&mesh);
    user.types(0, "embermesh deploy builtin:echo --name large --memory 512");
    user.types(0, "embermesh deploy builtin:echo --name model --env load_ms 4000");
    let original = mesh[1].run("model", &json!({})).container().to_owned();
    let mut events = mesh[1].events().filter(|event| event["container_id"] == *original);
    mesh.add("n2");
    for words in [["container_offered", "n2"], ["veto_received", "successor"], ["intent_cancelled", "is warm"]] {
        assert!(events.any(|event| words.iter().all(|word| event.to_string().contains(word))), "{words:?}");
    }
    assert!(mesh[1].containers().iter().any(|container| container["container_id"] == *original));
    let successor = mesh[2].containers()[0]["container_id"].clone();
    mesh[1].run("large", &json!({}));
    assert_eq!(successor, mesh[1].run("model", &json!({})).container());
}

#[test]
fn a_deployment_publishes_once_all_successors_are_warm_and_shows_that() {
    let (mesh, user) = with_model(2, &format!("{DEPLOY} --min-warm 2"));
    until("both nodes have a container", || mesh.agents.iter().all(|agent| warm(agent).len() == 1));
    let old = warm(&mesh[2])[0]["revision"].clone();
    expect_words(&user.types(0, &format!("{DEPLOY} -p next 1")), &["container(s) of the new revision are ready"]);
    for agent in &mesh.agents {
        let successor = agent.containers().into_iter().find(|container| container["revision"] != old).unwrap();
        assert_eq!(successor["state"], "warm");
        until("it serves the action", || warm(agent).iter().any(|c| c["container_id"] == successor["container_id"]));
    }
}

#[test]
fn a_rollback_publishes_once_its_container_is_warm() {
    let (mesh, user) = with_model(1, DEPLOY);
    user.types(0, &format!("{DEPLOY} -p next 1 && embermesh action rollback model"));
    let ready = warm(&mesh[1]);
    let ran = mesh[1].run("model", &json!({}));
    assert!(ready.iter().any(|container| container["container_id"] == ran.container()), "{ready:?}");
}

#[test]
fn calls_after_a_new_secret_start_one_container() {
    let deploy = "embermesh deploy builtin:echo --name model --env load_ms 10000 --secret TOKEN=db";
    let (mesh, user) = with_model(1, &format!("echo old | embermesh secret set db && {deploy}"));
    mesh[1].run("model", &json!({}));
    user.types(0, "echo new | embermesh secret set db");
    until("the old container is gone", || mesh[1].containers().is_empty());
    at_once(4, |_| mesh[1].run("model", &json!({})));
    assert_eq!(mesh[1].containers().len(), 1);
}

#[test]
fn a_sequences_next_step_starts_while_the_one_before_it_runs() {
    let (mut mesh, user) = with_model(1, DEPLOY);
    user.types(0, "embermesh action update model --env load_ms 4000");
    until("the old container is gone", || mesh[1].containers().is_empty());
    user.types(0, "embermesh action create first builtin:sleep && embermesh action create both --sequence first,model");
    mesh[1].post(&action_path("both"), &json!({"ms": 600_000})).expect(202);
    until("the next step is warm", || warm(&mesh[1]).len() == 1);
    mesh.agent(1).kill();
}

#[test]
fn a_container_is_kept_for_a_coming_retry() {
    let create = "embermesh action create model builtin:fail --env load_ms 2000 --retries 1 --retry-backoff 20s";
    let (mesh, _) = with_model(1, create);
    mesh[1].post(&action_path("model"), &json!({})).expect(202);
    until("it is kept", || mesh[1].containers().iter().any(|container| container["why"] == "A retry needs it soon."));
}
