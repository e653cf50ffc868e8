#![allow(clippy::unwrap_used)]
use embermesh_chaos::scenario::Scenario;
use embermesh_types::fault_api::Direction;
use tokio::io::AsyncWriteExt as _;

use super::super::testbed::Loopback;
use super::*;
use crate::commands::client::Client;
use crate::commands::client::test_server::TestServer;
use crate::lab::local_mesh::Setup;

/// A nemesis on which these faults are active.
fn with(faults: &str) -> Nemesis {
    let scenario = Scenario::parse(&format!("duration = '60s'\n[mesh]\nnodes = 3\n{faults}")).unwrap();
    let nodes = scenario.node_ids().into_iter().map(|id| (id.clone(), id)).collect();
    let mut nemesis = Nemesis::new(Instant::now(), scenario.faults.clone(), nodes, Vec::new(), 1);
    nemesis.active = (0..scenario.faults.len()).map(|n| (n, Active::default())).collect();
    nemesis
}

fn link(of: &FaultsRequest, peer: &str) -> (Direction, Direction) {
    let link = of.links.iter().find(|link| link.peer == peer).unwrap();
    (link.send, link.receive)
}

#[tokio::test]
async fn a_link_is_cut_one_way_by_both_of_its_ends() {
    let nemesis = with("[[faults]]\nkind='partition'\nat='1s'\nfor='2s'\nnodes=['n1']\nfrom=['n2']\nway='send'");
    let cut = Direction { cut: true, ..Direction::default() };
    assert_eq!(link(&nemesis.wanted(0), "n2"), (cut, Direction::default()));
    assert_eq!(link(&nemesis.wanted(1), "n1"), (Direction::default(), cut));
    assert_eq!(nemesis.wanted(2), nemesis.table(2, &[]));
}

#[tokio::test]
async fn a_fault_that_no_agent_took_was_not_made_and_one_that_some_took_says_who_did_not() {
    let mut nemesis = with(
        "[[faults]]\nkind='clock'\nat='1s'\nfor='2s'\nnodes=['n1']\nppm=70
             [[faults]]\nkind='engine'\nat='1s'\nfor='2s'\nnodes=['n2']
             [[faults]]\nkind='delay'\nat='1s'\nfor='2s'\nnodes=['n1']\nfrom=['n2']\ndelay='50ms'\nway='send'
             [[faults]]\nkind='partition'\nat='1s'\nfor='2s'\nnodes=['n1']\nfrom=['n2']\nway='send'
             [[faults]]\nkind='loss'\nat='1s'\nfor='2s'\nnodes=['n3']\nloss=0.5
             [[faults]]\nkind='delay'\nat='1s'\nfor='2s'\nnodes=['n2']\ndelay='5ms'",
    );
    let server = TestServer::saying(200, "{}").await;
    let setup = Setup { name: "nemesis-test", nodes: 3, memory: "1GiB".to_owned(), ..Setup::default() };
    let mut mesh = LocalMesh::new(setup).await.unwrap();
    // Only n2 answers.
    mesh.nodes[1].client = Client::new(server.url.parse().unwrap(), APPLY_TIMEOUT);
    nemesis.sync_agents(&mut mesh).await;
    for n in 0..nemesis.faults.len() {
        nemesis.end(&mut mesh, &mut Loopback::default(), n, &|_| {}).await;
    }
    let failed: Vec<_> = nemesis.injected.iter().map(|injected| injected.failed.as_deref()).collect();
    let n1 = Some("n1 did not apply the fault");
    assert_eq!(failed, [n1, None, n1, None, None, None], "{:?}", nemesis.injected);
    let says: Vec<&str> = nemesis.injected.iter().filter_map(|injected| injected.says.split(": ").nth(1)).collect();
    assert_eq!(
        says,
        ["n1 did not apply the fault", "n1, n3 did not apply the fault", "n1, n3 did not apply the fault"]
    );
}

#[test]
fn an_agent_that_comes_back_to_a_full_disk_may_end_and_no_other() {
    let mut nemesis = with("[[faults]]\nkind='disk'\nat='1s'\nfor='2s'\nnodes=['n1']\n");
    assert!(!nemesis.may_not_start(0), "it was up before");
    (nemesis.nodes[0].restarting, nemesis.nodes[1].restarting) = (Some(0), Some(0));
    assert!(nemesis.may_not_start(0) && !nemesis.may_not_start(1));
    nemesis.active.clear();
    assert!(!nemesis.may_not_start(0), "there is room again");
}

#[tokio::test]
async fn a_long_stall_at_which_nothing_had_to_wait_was_not_made_unless_its_agent_was_away() {
    let folder = tempfile::tempdir().unwrap();
    let engine = folder.path().join("engine.sock");
    let _engine = std::os::unix::net::UnixListener::bind(&engine).unwrap();
    let setup = Setup { name: "stall-test", nodes: 3, memory: "1GiB".to_owned(), ..Setup::default() };
    let mut mesh = LocalMesh::new(setup).await.unwrap();
    let stall = "[[faults]]\nkind='engine'\nat='1s'\nfor='2s'\nnodes=['n1']\n";
    let stopped = format!("{stall}[[faults]]\nkind='stop'\nat='1s'\nfor='2s'\nnodes=['n1']\n");
    let cases = [
        (stall, 2_000, false, false),
        (stall, 2_000, true, true),
        (stall, 0, false, true),
        (stopped.as_str(), 2_000, false, true),
    ];
    for (n, (faults, lasts_ms, asks, injected)) in cases.into_iter().enumerate() {
        let mut nemesis = with(faults);
        // The stall began at the start of the run.
        nemesis.began -= Duration::from_millis(lasts_ms);
        let relay = Relay::start(&folder.path().join(format!("{n}.sock")), &engine).unwrap();
        relay.stall();
        if asks {
            let mut agent = tokio::net::UnixStream::connect(relay.path()).await.unwrap();
            agent.write_all(b"GET /_ping").await.unwrap();
            let given_up = Instant::now() + Duration::from_secs(10);
            while relay.held_bytes() == 0 {
                assert!(Instant::now() < given_up, "nothing arrived");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        nemesis.relays.push(relay);
        nemesis.end(&mut mesh, &mut Loopback::default(), 0, &|_| {}).await;
        assert_eq!(nemesis.injected[0].failed.is_none(), injected, "case {n}: {:?}", nemesis.injected);
    }
}

#[tokio::test]
async fn faults_of_one_link_add_up_and_those_of_a_node_stay_there() {
    let nemesis = with(
        "[[faults]]\nkind='delay'\nat='1s'\nfor='2s'\nnodes=['n1']\ndelay='50ms'
             [[faults]]\nkind='loss'\nat='1s'\nfor='2s'\nnodes=['n3']\nloss=0.5
             [[faults]]\nkind='engine'\nat='1s'\nfor='2s'\nnodes=['n2']
             [[faults]]\nkind='clock'\nat='1s'\nfor='2s'\nnodes=['n2']\nppm=-70",
    );
    let worse = Direction { delay_ms: 50, loss: 0.5, ..Direction::default() };
    assert_eq!(link(&nemesis.wanted(0), "n3"), (worse, Direction::default()));
    assert_eq!(link(&nemesis.wanted(2), "n1"), (worse, Direction::default()));
    assert_eq!(link(&nemesis.wanted(0), "n2").0, Direction { delay_ms: 50, ..Direction::default() });
    let second = nemesis.wanted(1);
    assert_eq!((second.engine_stalled, second.clock_drift_ppm), (Some(true), Some(-70)));
    assert_eq!(nemesis.wanted(0).engine_stalled, Some(false));
}
