//! Debian's PostgreSQL and Redis as TCP services, with their own clients.

use std::collections::BTreeSet;

use super::Site;
use crate::support::{Plan, expect_words, soon, until};

const POSTGRES: &str = "embermesh deploy db --tcp --port 5432 --volume --memory 512 --run 'exec sh postgres.sh'";
const PSQL: &str = "psql -h db.internal -U postgres -qAt";
/// It prints each row that PostgreSQL has acknowledged. Its numbers are random, so a restart repeats none.
const WRITER: &str = "while true; do n=$(od -An -N4 -tu4 /dev/urandom | tr -d \" \"); \
                      psql -h db.internal -U postgres -qc \"insert into rows values ($n)\" && echo acknowledged $n; sleep 0.05; done";

impl Site {
    fn with_postgres(plan: Plan) -> Self {
        let site = Self::start(plan.set("EMBERMESH_ENGINE_CONFINEMENT", "required"));
        site.user.saves("db/postgres.sh", include_str!("postgres.sh"));
        site.user.types(0, POSTGRES);
        site
    }

    fn sql(&self, statements: &str) -> String {
        self.user.types(0, &format!("embermesh exec web -- /usr/lib/postgresql/*/bin/{PSQL} {statements}"))
    }

    fn node_of_postgres(&self) -> usize {
        soon("PostgreSQL runs", || {
            let warm = self.containers_of("db").into_iter().find(|it| it["state"] == "warm")?;
            warm["node_id"].as_str()?[1..].parse().ok()
        })
    }
}

#[test]
#[ignore = "needs PostgreSQL, Redis, Python and root"]
fn slow_queries_and_blocking_commands_get_their_answers_although_idle_databases_are_paused() {
    let site = Site::with_postgres(Plan::nodes(2).set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s"));
    site.user.types(0, "embermesh deploy db --name cache --tcp --port 6379 --run 'exec redis-server'");
    site.deploy("");
    site.await_pause_of("db");
    assert_eq!(site.sql("-c 'select pg_sleep(5), 1'"), "|1\n");
    site.await_pause_of("cache");
    assert_eq!(
        site.user.types(0, "embermesh exec web -- redis-cli -h cache.internal --no-raw blpop jobs 5"),
        "(nil)\n"
    );
    let (_forward, address) = site.forward("db");
    assert_eq!(site.user.types(0, &format!("psql postgres://postgres@{address} -Atc 'select 2'")), "2\n");
}

#[test]
#[ignore = "needs Redis and root"]
fn a_redis_with_a_password_is_ready_only_when_it_has_loaded_its_data() {
    let site = Site::start(Plan::nodes(1));
    // Each key takes a millisecond to load, and clients are answered meanwhile.
    site.user.saves(
        "cache/redis.conf",
        "requirepass sesame\nkey-load-delay 1000\nloading-process-events-interval-bytes 1024\n",
    );
    let deploy = |options: &str| {
        let run = format!("exec redis-server redis.conf --dir $EMBERMESH_VOLUME {options}");
        site.user.types(0, &format!("embermesh deploy cache --tcp --port 6379 --volume --run '{run}'"));
    };
    let redis = |command: &str| {
        site.user.types(0, &format!("embermesh exec cache -- redis-cli --no-auth-warning -a sesame {command}"))
    };
    deploy("");
    redis(r#"eval 'for n = 1, 1500 do redis.call("set", n, "a value") end' 0"#);
    site.user.types(0, "embermesh action restart cache");
    assert_eq!(redis("dbsize"), "1500\n");
    // A log that it only appends to is no sign of loading.
    deploy("--appendonly yes");
    assert_eq!(redis("ping"), "PONG\n");
}

#[test]
#[ignore = "needs PostgreSQL, Python and root"]
fn postgresql_shuts_down_cleanly_under_an_open_connection_and_nobody_meets_its_recovery() {
    let site = Site::with_postgres(Plan::nodes(1));
    site.deploy("");
    let idler = format!("(echo select 1\\;; sleep 999) | /usr/lib/postgresql/*/bin/{PSQL}");
    site.user.types(0, &format!("embermesh deploy web --name idler --worker --run '{idler}'"));
    site.user.types(0, &format!("{POSTGRES} --env VERSION=2"));
    let log = site.user.types(0, "embermesh action logs db");
    assert!(log.contains("database system is shut down") && !log.contains("is killed"), "{log}");

    site.sql("-c 'create table rows as select generate_series(1, 1000000)'");
    site.user.shell("embermesh exec db -- sh -c 'kill -9 -1'").output().unwrap();
    site.await_log("db", "the container has ended");
    assert_eq!(site.sql("-c 'select count(*) from rows'"), "1000000\n");
    expect_words(&site.user.types(0, "embermesh action logs db"), &["automatic recovery"]);
}

#[test]
#[ignore = "needs PostgreSQL, Python and root"]
fn no_acknowledged_row_is_lost_while_nodes_are_drained_killed_and_restarted() {
    // The first node has the writers and their log, and too little memory for PostgreSQL.
    let mut site = Site::with_postgres(Plan::nodes(3).memory_of(1, "500MiB"));
    site.deploy("--require node=n1 --memory 128");
    site.sql("-c 'create table rows (n bigint)'");
    let path = "PATH=$(echo /usr/lib/postgresql/*/bin):$PATH";
    site.user.types(0, &format!("embermesh deploy web --name writer --worker --instances 2 --memory 128 --require node=n1 --run '{path}; {WRITER}'"));
    let mut acknowledged = BTreeSet::new();
    let mut await_writes = |site: &Site| {
        let read = || {
            let log = site.user.shell("embermesh action logs writer").output().unwrap().stdout;
            let log = String::from_utf8(log).unwrap();
            Vec::from_iter(log.lines().filter_map(|line| Some(line.split_once("acknowledged ")?.1.to_owned())))
        };
        acknowledged.extend(read());
        let before = acknowledged.len();
        until("rows are written again", || {
            acknowledged.extend(read());
            acknowledged.len() >= before + 20
        });
    };
    await_writes(&site);
    for fault in ["kill", "restart", "drain", "kill", "stop"] {
        let node = site.node_of_postgres();
        match fault {
            "kill" => site.mesh.agent(node).kill_and_restart(),
            "restart" => site.mesh[node].restart_in_place(),
            "stop" => {
                site.mesh.agent(node).stop();
                site.mesh.agent(node).restart();
            }
            _ => {
                site.user.types(0, &format!("embermesh drain --node n{node}"));
                assert_ne!(site.node_of_postgres(), node);
            }
        }
        await_writes(&site);
    }
    let stored = site.sql("-c 'select n from rows'");
    let lost = Vec::from_iter(acknowledged.iter().filter(|row| !stored.lines().any(|line| line == *row)));
    assert_eq!(lost, Vec::<&String>::new());
}
