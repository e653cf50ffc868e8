//! Clients with failover. They try the next node after a refusal with `Retry-After`, a failed connection or a Docker
//! outage. Any other failure fails the test.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::api::{Answer, Api, action_path, blocking, lacked_docker, text};
use super::{Agent, Mesh, POLL_INTERVAL, Ran, soon, until};

const CLIENTS: usize = 4;

#[derive(Debug)]
pub(crate) struct Clients {
    nodes: Mutex<Vec<Api>>,
    /// Decides which node gets the next try.
    turn: AtomicUsize,
    answered: Mutex<Answered>,
}

/// The responses of all clients.
#[derive(Debug, Default)]
pub(crate) struct Answered {
    pub(crate) ran: Vec<Ran>,
    /// Activations that were accepted with a 202, and the number of the node that owes them.
    pub(crate) accepted: Vec<(usize, String)>,
}

impl Clients {
    fn of(mesh: &Mesh) -> Self {
        let nodes = mesh.agents.iter().map(|agent| **agent).collect();
        Self { nodes: Mutex::new(nodes), turn: AtomicUsize::new(0), answered: Mutex::default() }
    }

    /// Ends each node with `stop` and restarts it, as docs/guides/upgrade.md describes. Meanwhile each client alternates
    /// blocking and non-blocking calls.
    pub(crate) fn rolling_restart(mesh: &mut Mesh, action: &str, params: &Value, stop: fn(&mut Agent)) -> Answered {
        let clients = Self::of(mesh);
        let call = |_| {
            clients.run(action, params);
            let (node, answer) = clients.taken(&action_path(action), params);
            clients.note_accepted(node, &answer);
        };
        under_load(CLIENTS, call, || {
            clients.go_on();
            for number in 1..=mesh.agents.len() {
                stop(mesh.agent(number));
                mesh.rejoin(number);
                clients.nodes.lock()[number - 1] = *mesh[number];
                until("the node is ready", || mesh[number].get("/readyz").status == 200);
                mesh.await_all_live();
                clients.go_on();
            }
        });
        clients.answered.into_inner()
    }

    /// Drains the first node and expects a complete drain. One client keeps up to `backlog` non-blocking calls waiting
    /// at that node. The other clients make blocking calls at all nodes.
    pub(crate) fn drain_first(mesh: &Mesh, action: &str, params: &Value, backlog: usize) -> Answered {
        let clients = Self::of(mesh);
        let call = |client| {
            if client > 0 {
                return clients.run(action, params);
            }
            until("the backlog has room", || mesh[1].status()["owed"].as_u64() < Some(backlog as u64));
            match mesh[1].post(&action_path(action), params) {
                answer if asks_for_retry(&answer) => thread::sleep(POLL_INTERVAL),
                answer => clients.note_accepted(1, &answer),
            }
        };
        under_load(CLIENTS, call, || {
            until("calls are served and accepted", || {
                let answered = clients.answered.lock();
                answered.ran.len() > 20 && answered.accepted.len() > backlog + 20
            });
            let drained = mesh[1].cli(&["drain", "--deadline", "60s", "-o", "json"]);
            let complete = json!({"drained": true, "left": [], "at_peers": 0, "owed": 0, "killed": 0, "given_up": 0});
            assert_eq!(serde_json::from_slice::<Value>(&drained.stdout).ok(), Some(complete), "{drained:?}");
            clients.go_on();
        });
        assert!(mesh[1].containers().is_empty() && mesh[1].status()["owed"] == 0);
        clients.answered.into_inner()
    }

    #[track_caller]
    fn go_on(&self) {
        let served = || self.answered.lock().ran.len();
        let from = served();
        until("calls are served", || served() > from + 10);
    }

    fn run(&self, action: &str, params: &Value) {
        let (_, answer) = self.taken(&blocking(action), params);
        answer.expect(200);
        self.answered.lock().ran.push(answer.into_ran());
    }

    fn note_accepted(&self, node: usize, answer: &Answer) {
        let id = text(&answer.expect(202), "activationId");
        self.answered.lock().accepted.push((node, id));
    }

    /// Tries nodes until one takes the call. Returns that node's number and response.
    fn taken(&self, path: &str, params: &Value) -> (usize, Answer) {
        soon("some node takes it", || {
            let nodes = self.nodes.lock().clone();
            let at = self.turn.fetch_add(1, Ordering::Relaxed) % nodes.len();
            match nodes[at].try_call("POST", path, params.to_string().as_bytes()) {
                Ok(answer) if asks_for_retry(&answer) => None,
                Ok(answer) if lacked_docker(&answer.json()) => None,
                Ok(answer) => Some((at + 1, answer)),
                Err(error) if error.kind() == io::ErrorKind::NotConnected => None,
                Err(error) => panic!("a call to n{} failed: {error}", at + 1),
            }
        })
    }
}

impl Answered {
    /// Asserts that every call succeeded, and returns the activation ids. An accepted activation must succeed even
    /// through a Docker outage.
    #[track_caller]
    pub(crate) fn all_succeeded(&self, mesh: &Mesh) -> Vec<String> {
        let mut all = Vec::new();
        for ran in &self.ran {
            assert_eq!(ran.text("activation_id"), ran.activation_id, "{}", ran.record);
            all.push(ran.activation_id.clone());
        }
        for (node, id) in &self.accepted {
            let record = mesh[*node].record(id);
            assert_eq!(record["response"]["status"], json!("success"), "{record}");
            assert_eq!(text(&record["response"]["result"], "activation_id"), *id);
            all.push(id.clone());
        }
        all.sort_unstable();
        all
    }
}

fn asks_for_retry(answer: &Answer) -> bool {
    answer.status == 503 && answer.header("retry-after").is_some()
}

/// Repeats `call` on `callers` threads while `during` runs. `call` gets the number of its caller. Returns all results.
pub(crate) fn under_load<T: Send>(callers: usize, call: impl Fn(usize) -> T + Sync, during: impl FnOnce()) -> Vec<T> {
    let stop = AtomicBool::new(false);
    let repeat = |caller| Vec::from_iter(std::iter::from_fn(|| (!stop.load(Ordering::Relaxed)).then(|| call(caller))));
    thread::scope(|scope| {
        let stopping = StopWhenDropped(&stop);
        let callers: Vec<_> = (0..callers).map(|caller| scope.spawn(move || repeat(caller))).collect();
        during();
        drop(stopping);
        callers.into_iter().flat_map(|caller| caller.join().unwrap()).collect()
    })
}

/// Sets a stop flag on drop, so that a failing test does not wait for its callers forever.
pub(crate) struct StopWhenDropped<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopWhenDropped<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
