//! Compose files, deployed as stacks.

use std::net::TcpListener;

use super::engine::{DockerMesh, Image, docker};
use crate::support::user::User;
use crate::support::{expect_words, until};

const FILE: &str = r#"
x-python: &python {image: IMAGE, entrypoint: [python3, /app.py], stop_signal: SIGKILL}
services:
  web:
    <<: *python
    command: web
    environment: {PIN: "${PIN}"}
    ports: [80, 9000]
    volumes: ["./app.py:/app.py:ro", "./greeting:/etc/greeting", "notes:/data:ro"]
    depends_on: {store: {condition: service_healthy}}
  store:
    <<: *python
    command: store
    networks: {default: {aliases: [records]}}
    volumes: ["./app.py:/app.py:ro", "notes:/data"]
    healthcheck: {test: [CMD, sh, -c, 'echo > /data/checked'], interval: 1s}
    depends_on: {setup: {condition: service_completed_successfully}}
  setup:
    <<: *python
    command: ${SETUP:-setup}
    environment: {PIN: "${PIN}"}
    volumes: ["./app.py:/app.py:ro", "notes:/data"]
volumes: {notes: {}}
"#;

/// A user with the project `shop`.
fn user_of(mesh: &DockerMesh, image: &Image) -> User {
    let user = User::of(mesh);
    user.saves("shop/compose.yml", &FILE.replace("IMAGE", &image.0));
    user.saves("shop/app.py", include_str!("stack_app.py"));
    user.saves("shop/greeting", "hello");
    user.saves("shop/.env", "PIN='top$ecret'");
    user
}

/// `host` stands before the stack's name.
fn visit(mesh: &DockerMesh, node: usize, host: &str, path: &str) -> String {
    let ingress = mesh[node].status()["ingress_addr"].as_str().unwrap().to_owned();
    User::of(mesh).types(0, &format!("curl -s -m 60 -H 'Host: {host}shop.guest.localhost' {ingress}{path} || true"))
}

#[test]
#[ignore = "needs Docker, Compose and Python"]
fn a_stack_serves_at_each_node_and_keeps_its_data_through_a_failed_trial_an_update_a_rollback_and_a_drain() {
    let image = Image::of_python_alone("stack");
    let mut mesh = DockerMesh::with(2, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = user_of(&mesh, &image);
    let said = user.types(0, "embermesh deploy shop/compose.yml --prefer node=n1");
    expect_words(&said, &["started on n1", "web-9000.shop.guest.localhost"]);
    assert_eq!(visit(&mesh, 2, "", "/add"), "hello top$ecret notes=1");
    assert_eq!(visit(&mesh, 2, "", "/waited"), "True", "it has begun after the store's health check");
    assert_eq!(visit(&mesh, 2, "web-9000.", "/"), "the second port");
    assert_eq!(user.types(0, "embermesh --api $n2 exec shop/store -- cat /data/notes"), "x");
    let lines = user.types(0, "embermesh action logs shop/setup");
    assert!(lines.contains("setup | setup begins") && !lines.contains("store |"), "{lines}");
    expect_words(&user.types(3, "embermesh exec shop/nobody -- cat"), &["setup, store, web"]);
    assert!(!user.types(0, "embermesh action get shop --output json").contains("top$ecret"));

    let born = visit(&mesh, 1, "", "/born");
    let said = user.types(0, "embermesh deploy shop/compose.yml");
    assert!(said.contains("unchanged") && !said.contains("taking"), "{said}");
    mesh.agent(1).kill_and_restart();
    let user = User::of(&mesh);
    let first_store = visit(&mesh, 1, "", "/store/born");
    expect_words(&first_store, &["hello"]);
    visit(&mesh, 1, "", "/store/crash");

    until("the member that has crashed is back", || visit(&mesh, 1, "", "/").ends_with("notes=1"));
    assert_ne!(visit(&mesh, 1, "", "/store/born"), first_store, "it has really crashed");
    assert_eq!(visit(&mesh, 1, "", "/born"), born, "the others have outlived that, and the agent");

    let said = user.types(1, "SETUP=other embermesh deploy shop/compose.yml");
    expect_words(&said, &["member setup", "no such member, says ***"]);
    assert_eq!(visit(&mesh, 1, "", "/"), "hello top$ecret notes=1");

    user.saves("shop/greeting", "welcome");
    expect_words(
        &user.types(0, "PIN=another embermesh deploy shop/compose.yml"),
        &["member web: environment (PIN), mounts (/etc/greeting)"],
    );
    assert_eq!(visit(&mesh, 1, "", "/add"), "welcome another notes=2");
    user.types(0, "embermesh action rollback shop && embermesh drain --node n1");
    assert_eq!(visit(&mesh, 2, "", "/"), "hello top$ecret notes=2");
    assert_eq!(user.types(0, "embermesh secret list").matches("shop.env.").count(), 2);
    user.saves("shop/compose.override.yml", "{services: {store: {volumes: ['other:/data']}}, volumes: {other: {}}}");
    expect_words(&user.types(4, "embermesh deploy shop/compose.yml"), &["has volumes/notes at /data", "--force"]);

    user.types(0, "embermesh --api $n2 action delete shop && embermesh --api $n2 volume delete shop --yes");
    assert!(!user.types(0, "embermesh secret list").contains("shop.env."));
    let networks = format!("--filter=name={}", mesh.docker.name(""));
    until("its parts are gone", || {
        docker(&["network", "ls", "-q", &networks]).is_empty() && mesh.docker.containers().is_empty()
    });
}

#[test]
#[ignore = "needs Docker, Compose and Python"]
fn a_stack_gets_the_data_of_its_running_project_and_publishes_a_port_once_that_is_granted() {
    let image = Image::of_python_alone("moved");
    let mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let mut user = user_of(&mesh, &image);
    user.variables.push(("COMPOSE_PROJECT_NAME".to_owned(), mesh.docker.cluster.to_lowercase()));
    user.saves("shop/compose.override.yml", "services: {web: {ports: !override ['127.0.0.1::80']}}");
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let deploy = format!("embermesh deploy shop/compose.yml --name shop --publish {port}:store:7000");
    expect_words(&user.types(6, &deploy), &["is not granted", "limits set guest --ports"]);
    user.types(0, &format!("embermesh limits set guest --ports {port} && {deploy}"));

    let moved = "cd shop; trap 'docker-compose down --volumes' EXIT; docker-compose up --detach && \
                 docker-compose exec store sh -c 'echo 1234 > /data/notes' && embermesh volume fill shop compose.yml --yes";
    user.types(0, moved);
    assert_eq!(user.types(0, &format!("curl -s -m 60 127.0.0.1:{port}")), "notes=5");
    user.types(0, "embermesh limits set guest --ports none");
    until("the port is closed", || TcpListener::bind(("127.0.0.1", port)).is_ok());

    user.saves("shop/compose.override.yml", "services: {store: {privileged: true}}");
    expect_words(&user.types(1, &deploy), &["store: privileged: needs the host", "nothing was changed"]);
    expect_words(
        &user.types(1, &format!("env PATH=/none $(command -v embermesh) {}", deploy.trim_start_matches("embermesh "))),
        &["docker-compose-plugin"],
    );
    user.types(0, "embermesh action delete shop && embermesh volume delete shop --yes");
}
