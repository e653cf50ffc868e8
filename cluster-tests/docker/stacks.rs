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

/// `records` goes by the name of a database, and `cache` saves its count only when it stops.
const OF_FOUR: &str = r#"
x-python: &python {image: IMAGE, entrypoint: [python3, /app.py], stop_signal: SIGKILL}
services:
  web:
    <<: *python
    command: web
    environment: {PIN: "${PIN}"}
    ports: [80]
    volumes: ["./app.py:/app.py:ro", "./greeting:/etc/greeting:ro"]
    depends_on: [records]
  records: {<<: *python, command: postgres, volumes: ["./app.py:/app.py:ro", "notes:/data"]}
  cache: {<<: *python, command: redis, stop_signal: SIGTERM, volumes: ["./app.py:/app.py:ro", "dump:/dump"]}
  helper: {<<: *python, command: store, volumes: ["./app.py:/app.py:ro"]}
volumes: {notes: {}, dump: {}}
"#;

const WITH_SETTINGS: &str = r#"
x-python: &python {image: IMAGE, entrypoint: [python3, /app.py], volumes: ["./app.py:/app.py:ro"], init: true}
services:
  web:
    <<: *python
    command: web
    ports: [80]
    user: "1234"
    working_dir: /etc
    hostname: front
    tmpfs: [/scratch]
    shm_size: 100m
    ulimits: {nofile: 777}
    secrets: [pin]
  beside: {<<: *python, command: store, network_mode: "service:web"}
  hidden: {<<: *python, command: store, networks: [back]}
networks: {back: {internal: true}}
secrets: {pin: {environment: PIN}}
"#;

const SETTINGS: &str = "
import os, resource, socket
shm = os.statvfs('/dev/shm')
print(os.getuid(), os.getcwd(), socket.gethostname(), os.path.ismount('/scratch'), shm.f_blocks * shm.f_frsize >> 20,
      resource.getrlimit(resource.RLIMIT_NOFILE)[0], open('/proc/1/comm').read().strip(), open('/run/secrets/pin').read())
";

/// A user with the project `shop`.
fn user_of(mesh: &DockerMesh, image: &Image, file: &str) -> User {
    let user = User::of(mesh);
    user.saves("shop/compose.yml", &file.replace("IMAGE", &image.0));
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
    let user = user_of(&mesh, &image, FILE);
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
    let mut user = user_of(&mesh, &image, FILE);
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

#[test]
#[ignore = "needs Docker, Compose and Python"]
fn an_update_restarts_only_the_members_that_it_must_and_its_undo_loses_nothing_of_the_others() {
    let image = Image::of_python_alone("update");
    let mut mesh = DockerMesh::with(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = user_of(&mesh, &image, OF_FOUR);
    let births = |mesh: &DockerMesh| {
        ["web:80", "records:7000", "cache:7000", "helper:7000"].map(|at| visit(mesh, 1, "", &format!("/at/{at}/born")))
    };
    let restarts = |mesh: &DockerMesh, code: i32, line: &str, words: &str| {
        let before = births(mesh);
        expect_words(&User::of(mesh).types(code, line), &[words]);
        Vec::from_iter(
            before.iter().zip(births(mesh)).map(|(old, new)| old.parse::<u64>().unwrap() < new.parse().unwrap()),
        )
    };
    let deploy = "embermesh deploy shop/compose.yml";
    user.types(0, deploy);
    assert_eq!(visit(&mesh, 1, "", "/add"), "hello top$ecret notes=1");
    assert_eq!(visit(&mesh, 1, "", "/at/cache:7000/count"), "1");

    user.saves("shop/greeting", "welcome");
    assert_eq!(restarts(&mesh, 0, deploy, "not restarted: helper, records"), [true, false, true, false]);
    assert_eq!(visit(&mesh, 1, "", "/add"), "welcome top$ecret notes=2");
    assert_eq!(visit(&mesh, 1, "", "/at/cache:7000/count"), "2");

    let add = |command: &str| {
        let keys = format!("image: '{}', volumes: ['./app.py:/app.py:ro'], stop_signal: SIGKILL", image.0);
        let member = format!("services: {{added: {{{keys}, entrypoint: [python3, /app.py, {command}]}}}}");
        user.saves("shop/compose.override.yml", &member);
    };
    add("store");
    assert_eq!(restarts(&mesh, 0, deploy, "member added added"), [false, false, true, false]);
    visit(&mesh, 1, "", "/at/helper:7000/crash");
    until("a member that has run on gets one more start", || visit(&mesh, 1, "", "/at/helper:7000/count") == "1");
    let born = births(&mesh);
    mesh.agent(1).kill_and_restart();
    assert_eq!(births(&mesh), born, "the next agent takes it for the new revision");
    assert_eq!(visit(&mesh, 1, "", "/at/added:7000/count"), "1");
    assert_eq!(visit(&mesh, 1, "", "/at/cache:7000/count"), "3");

    add("migration");
    assert_eq!(restarts(&mesh, 1, deploy, "it fails half-way"), [true; 4]);
    assert_eq!(visit(&mesh, 1, "", "/"), "welcome top$ecret notes=2", "what it wrote to the database is undone");
    assert_eq!(visit(&mesh, 1, "", "/at/cache:7000/count"), "4");

    add("store");
    assert_eq!(restarts(&mesh, 0, &format!("{deploy} --env ALL=1"), "started on n1"), [true; 4]);
    assert_eq!(restarts(&mesh, 0, "embermesh action restart shop", "shop"), [true; 4]);
    User::of(&mesh).types(0, "embermesh action delete shop && embermesh volume delete shop --yes");
}

#[test]
#[ignore = "needs Docker, Compose and Python"]
fn members_get_the_settings_of_their_file_and_are_paused_and_resumed_together() {
    let image = Image::of_python_alone("settings");
    let mesh = DockerMesh::with(1, |node| {
        let node = node.arg("--ingress=127.0.0.1:0").set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "2s");
        node.set("EMBERMESH_SERVICES_REACH", "172.16.0.0/12")
    });
    let user = user_of(&mesh, &image, WITH_SETTINGS);
    user.saves("settings.py", SETTINGS);
    user.types(0, "embermesh deploy shop/compose.yml --ready /born");
    for option in ["", "--fresh"] {
        let settings = user.types(0, &format!("embermesh exec {option} shop/web -- python3 < settings.py"));
        expect_words(&settings, &["1234 /etc front True 100 777", "top$ecret"]);
    }
    expect_words(&user.types(0, "embermesh exec shop/web -- python3 < settings.py"), &["docker-init"]);
    assert_eq!(visit(&mesh, 1, "", "/at/localhost:7000/count"), "1", "`beside` has its network");
    assert_eq!(visit(&mesh, 1, "", "/at/hidden:7000/count"), "1");
    until("it is paused", || mesh[1].containers().iter().any(|container| container["state"] == "paused"));
    assert_eq!(visit(&mesh, 1, "", "/at/hidden:7000/count"), "2");

    let host = docker(&["network", "inspect", "-f", "{{(index .IPAM.Config 0).Gateway}}", &mesh.docker.cluster]);
    let outside = TcpListener::bind((host.as_str(), 0)).unwrap();
    let port = outside.local_addr().unwrap().port();
    user.saves("connect.py", &format!("import socket; print(socket.socket().connect_ex(('{host}', {port})) == 0)"));
    let connects = |member| user.types(0, &format!("embermesh exec shop/{member} -- python3 < connect.py"));
    assert_eq!(["web", "hidden"].map(connects), ["True\n", "False\n"]);
    user.types(0, "embermesh action delete shop && embermesh volume delete shop --yes");
}
