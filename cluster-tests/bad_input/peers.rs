//! Messages that no peer of this version sends: empty ones, unknown values, numbers at their limits.

use std::assert_matches;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_gossip::{Gossip, GossipConfig, UdpDatagrams};
use embermesh_http::multiplex::Caller;
use embermesh_http::{Headers, client};
use embermesh_node::peers::protocol::PROTOCOL;
use embermesh_proto::v1;
use embermesh_proto::v1::mesh_client::MeshClient;
use prost::Message as _;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::expect_it_serves;
use crate::support::agent::free_address;
use crate::support::api::{action_path, revision_counter};
use crate::support::{Mesh, expect_words, until};

/// A mesh of two, `n1` with a container of the action `there`, and a client that talks to `n1` as a peer does.
struct Bench {
    client: MeshClient<Channel>,
    runtime: tokio::runtime::Runtime,
    /// Ended after the client has gone: an agent that ends waits for its connections.
    mesh: Mesh,
    container: String,
}

#[test]
fn empty_messages_of_peers_are_refused_or_change_nothing() {
    let mut bench = Bench::new();
    bench.say(async |mut peer| {
        let refusals = [
            peer.reserve(v1::ReserveRequest::default()).await.err(),
            peer.run(v1::RunRequest::default()).await.err(),
            peer.release(v1::ReleaseRequest::default()).await.err(),
            peer.recall(v1::RecallRequest::default()).await.err(),
            peer.intent(v1::IntentRequest::default()).await.err(),
            peer.veto(v1::VetoRequest::default()).await.err(),
            peer.logs(v1::LogsRequest::default()).await.err(),
            peer.inspect(v1::InspectRequest::default()).await.err(),
        ];
        for (number, refusal) in refusals.into_iter().enumerate() {
            let refusal = refusal.unwrap_or_else(|| panic!("message {number} was accepted"));
            assert_eq!(refusal.code(), Code::InvalidArgument, "message {number}: {refusal}");
            assert!(refusal.message().contains('`'), "it names the field: {refusal}");
        }
        peer.notice(v1::NoticeRequest::default()).await.unwrap_err();
        // These have nothing to be wrong.
        peer.sync_actions(v1::SyncActionsRequest::default()).await.unwrap();
        let entry = peer.lookup_action(v1::LookupActionRequest::default()).await.unwrap().into_inner().entry;
        assert!(entry.is_empty());
    });
    assert_eq!(bench.malformed(), 9, "each is counted");
    bench.expect_nothing_changed();
}

#[test]
fn calls_of_another_cluster_are_counted_and_refused_and_teach_nobody_an_action() {
    let mut bench = Bench::new();
    let own = bench.mesh[1].settings.cluster.clone();
    let api = *bench.mesh[1];
    let expect_theirs = |status| assert_eq!(api.get(&action_path("theirs")).status, status);
    bench.say(async |mut peer| {
        let found = v1::LookupActionRequest { namespace: "guest".into(), name: "there".into() };
        let known = peer.lookup_action(found.clone()).await.unwrap().into_inner().entry;
        let mut entry: Value = serde_json::from_slice(&known).unwrap();
        entry["name"] = json!("theirs");
        let sync = v1::SyncActionsRequest { entries: vec![entry.to_string().into_bytes()], ..Default::default() };
        let refusals = [
            peer.sync_actions(of("another", sync.clone())).await.err(),
            peer.lookup_action(of("another", found.clone())).await.err(),
            peer.notice(of("another", v1::NoticeRequest { from: "n2".into(), ..Default::default() })).await.err(),
            peer.reserve(of("another", reserve(1, 1, 1, 1, 0))).await.err(),
            peer.run(of("another", run(1, 2, 1, 1, 1))).await.err(),
            peer.identify(of("another", v1::IdentifyRequest::default())).await.err(),
            peer.fetch_code(of("another", v1::FetchCodeRequest::default())).await.err(),
        ];
        for (number, refusal) in refusals.into_iter().enumerate() {
            let refusal = refusal.unwrap_or_else(|| panic!("call {number} was taken"));
            assert_eq!(refusal.code(), Code::InvalidArgument, "call {number}: {refusal}");
            assert!(refusal.message().contains("another") && refusal.message().contains(&own), "{refusal}");
        }
        expect_theirs(404);
        peer.sync_actions(of(&own, sync)).await.unwrap();
        expect_theirs(200);
    });
    assert_eq!(bench.malformed(), 7, "each is counted");
    bench.expect_nothing_changed();
}

#[test]
fn what_nobody_can_read_is_counted_and_what_a_newer_peer_says_is_not() {
    let mut bench = Bench::new();
    let container = v1::ContainerId { owner: "n1".into(), epoch: bench.epoch(1), number: 1 };
    bench.say(async |mut peer| {
        let intent = v1::IntentRequest { container: Some(container), kind: 99, ..Default::default() };
        peer.intent(intent).await.unwrap();
        let known = peer.lookup_action(v1::LookupActionRequest { namespace: "guest".into(), name: "there".into() });
        let mut newer: Value = serde_json::from_slice(&known.await.unwrap().into_inner().entry).unwrap();
        (newer["name"], newer["kind"]) = (json!("newer"), json!("cobol:1"));
        let entries = vec![newer.to_string().into_bytes(), b"rubbish".to_vec(), br#"{"namespace": 7}"#.to_vec()];
        peer.sync_actions(v1::SyncActionsRequest { entries, ..Default::default() }).await.unwrap();
    });
    assert_eq!(bench.malformed(), 2, "the two that are no actions of any version");
    bench.expect_nothing_changed();
}

#[test]
fn gossiped_values_that_make_no_sense_are_counted_and_dropped() {
    let bench = Bench::new();
    let dropped = || bench.mesh[1].status()["gossip_dropped"].as_u64().unwrap();
    assert_eq!(dropped(), 0);
    let seed = bench.mesh[1].mesh_addr().to_string();
    let config = GossipConfig {
        seeds: vec![seed],
        interval: Duration::from_millis(100),
        ..GossipConfig::new(&bench.mesh[1].settings.cluster, "n9", 1, free_address())
    };
    let stranger = bench.runtime.block_on(async {
        let (events, _) = tokio::sync::mpsc::channel(100);
        let gossip = Gossip::start(config, Arc::new(UdpDatagrams), events).await.unwrap();
        for (key, value) in [("f", "rubbish"), ("a/0", "rubbish"), ("i/0", "rubbish"), ("n", "{"), ("r", "rubbish")] {
            gossip.set(key, value).unwrap();
        }
        gossip
    });
    until("each is counted", || {
        bench.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(20)).await });
        dropped() >= 5
    });
    bench.runtime.block_on(stranger.shutdown());
    bench.expect_nothing_changed();
}

#[test]
fn a_peer_that_is_two_releases_behind_is_refused_with_the_release_that_it_needs_first() {
    let mut bench = Bench::new();
    // In an open mesh only its address tells a caller, so the peer gets one of its own.
    let address = SocketAddr::from(([127, 0, 0, 2], free_address().port()));
    let target = bench.mesh[1].mesh_addr();
    let config = GossipConfig {
        seeds: vec![target.to_string()],
        interval: Duration::from_millis(100),
        ..GossipConfig::new(&bench.mesh[1].settings.cluster, "n9", 1, address)
    };
    let stranger = bench.runtime.block_on(async {
        let (events, _) = tokio::sync::mpsc::channel(100);
        let gossip = Gossip::start(config, Arc::new(UdpDatagrams), events).await.unwrap();
        gossip.set("n", &json!({"instance": "i", "version": "old", "protocol": PROTOCOL - 2}).to_string()).unwrap();
        gossip
    });
    let member = || bench.mesh[1].get("/mesh/v1/members").expect(200)["members"][2].clone();
    until("it is refused", || {
        bench.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(20)).await });
        member()["ailments"][0]["cause"] == "release"
    });
    assert_eq!(member()["state"], "dead");
    let words = ["n9 is refused", "its version old", "install release"];
    expect_words(&member()["ailments"].to_string(), &words);
    until("the log tells", || words.iter().all(|word| bench.mesh[1].log().contains(word)));

    let endpoint = Channel::from_shared(format!("http://{target}")).unwrap().local_address(Some(address.ip()));
    let refusal = bench.runtime.block_on(async {
        let mut peer = MeshClient::new(endpoint.connect().await.unwrap());
        peer.sync_actions(v1::SyncActionsRequest::default()).await.unwrap_err()
    });
    assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");
    bench.say(async |mut peer| drop(peer.sync_actions(v1::SyncActionsRequest::default()).await.unwrap()));
    bench.runtime.block_on(stranger.shutdown());
    bench.expect_nothing_changed();
}

#[test]
fn a_run_without_a_lease_and_one_for_another_epoch_do_not_run() {
    let mut bench = Bench::new();
    let epoch = bench.epoch(1);
    let holder_epoch = bench.epoch(2);
    let revision = revision_counter(&bench.mesh[1].containers()[0]);
    bench.say(async |mut peer| {
        for (number, owner_epoch, fence, refusal) in [
            (1, epoch, 1, v1::RunRefusal::UnknownLease),
            (2, epoch, u64::MAX, v1::RunRefusal::UnknownLease),
            (3, epoch - 1, 1, v1::RunRefusal::WrongEpoch),
            (4, u64::MAX, 1, v1::RunRefusal::WrongEpoch),
        ] {
            let mut request = run(holder_epoch, 1_000_000 + number, owner_epoch, epoch, fence);
            // Nothing else is wrong with it.
            request.action.as_mut().unwrap().revision_counter = revision;
            let reply = peer.run(request).await.unwrap().into_inner();
            assert_eq!(reply.end, Some(v1::run_reply::End::Refusal(refusal.into())), "{number}");
        }
        let request = reserve(holder_epoch, 1_000_010, epoch - 1, 1, 0);
        let reply = peer.reserve(request).await.unwrap().into_inner().message().await.unwrap().unwrap();
        let wrong_epoch = v1::Denial::WrongEpoch as i32;
        let denied = matches!(&reply.reply, Some(v1::reserve_reply::Reply::Denied(d)) if d.denial == wrong_epoch);
        assert!(denied, "{reply:?}");
    });
    bench.expect_nothing_changed();
}

#[test]
fn multiplexed_runs_are_checked_like_grpc_calls() {
    let mut bench = Bench::new();
    let (own, at) = (bench.mesh[1].settings.cluster.clone(), bench.mesh[1].mesh_addr());
    let mut lease = run(bench.epoch(2), 1_000_000, bench.epoch(1), bench.epoch(1), 1);
    lease.action.as_mut().unwrap().revision_counter = revision_counter(&bench.mesh[1].containers()[0]);
    let offer = async |path: &str, cluster: &str| {
        let mut headers = Headers::default();
        for (name, value) in [("host", "n1"), ("embermesh-cluster", cluster), ("x-embermesh-multiplex", "1")] {
            headers.append(name, value);
        }
        let mut connection = client::Connection::new(TcpStream::connect(at).await.unwrap());
        (connection.post(path, &headers, &Default::default(), 1_000).await.unwrap(), connection)
    };
    bench.say(async |_| {
        for (path, cluster, hint) in [("/runs", "another", own.as_str()), ("/api/v1", &own, "the address of its API")] {
            let (refusal, _) = offer(path, cluster).await;
            assert!(refusal.status == 400 && str::from_utf8(&refusal.body).unwrap().contains(hint), "{refusal:?}");
        }
        let (acceptance, connection) = offer("/runs", &own).await;
        assert_eq!(acceptance.headers.text("x-embermesh-multiplex"), Some("1"));
        let caller = Caller::to_peer(connection, 1_000);
        for rubbish in ["", "rubbish"] {
            let refusal = caller.run(&rubbish.into()).await.unwrap();
            assert!(refusal.status == 400 && refusal.body.contains(&b'`'), "{refusal:?}");
        }
        let run = lease.run.take();
        let frame = v1::RunFrame { lease: lease.encode_to_vec().into(), number: 1_000_000, open_from: 1, keep: 1, run };
        let reply = v1::RunReply::decode(caller.run(&frame.encode_to_vec().into()).await.unwrap().body).unwrap();
        assert_eq!(reply.end, Some(v1::run_reply::End::Refusal(v1::RunRefusal::UnknownLease.into())));
    });
    assert_eq!(bench.malformed(), 4, "each is counted");
    bench.expect_nothing_changed();
}

#[test]
fn numbers_at_their_limits_and_unknown_values_harm_nobody() {
    const MOST: u64 = u64::MAX;
    let mut bench = Bench::new();
    let (epoch, peer_epoch) = (bench.epoch(1), bench.epoch(2));
    let container = v1::ContainerId { owner: "n1".into(), epoch, number: 1 };
    let (fence, n2) = (Some(v1::Fence { epoch: MOST, counter: MOST }), || "n2".to_owned());
    bench.say(async |mut peer| {
        for number in [1, MOST] {
            let own = v1::ContainerId { number, ..container.clone() };
            let theirs = v1::ContainerId { owner: "n2".into(), epoch: peer_epoch, number };
            for at in [&own, &theirs] {
                let container = || Some(at.clone());
                let veto = v1::VetoRequest {
                    reason: String::new(),
                    from: n2(),
                    container: container(),
                    round: u32::MAX,
                    hold_us: MOST,
                };
                peer.veto(veto).await.ok();
                for kind in [1, 2, 99] {
                    let intent = v1::IntentRequest {
                        container: container(),
                        action_hash: MOST,
                        round: u32::MAX,
                        kind,
                        urgent: true,
                        window_us: MOST,
                        last_copy: true,
                    };
                    peer.intent(intent).await.ok();
                }
                let (holder_epoch, keep) = (peer_epoch, u32::MAX);
                let release = v1::ReleaseRequest { holder: n2(), holder_epoch, container: container(), fence, keep };
                peer.release(release).await.ok();
            }
            peer.recall(v1::RecallRequest { owner: n2(), owner_epoch: MOST, fence }).await.ok();
            for from in ["n2", "ghost"] {
                let notice =
                    v1::NoticeRequest { from: from.into(), from_epoch: MOST, action_hash: number, start_us: MOST };
                peer.notice(notice).await.ok();
            }
        }
        let mut greedy = reserve(MOST, MOST, epoch, u32::MAX, MOST);
        greedy.request = Some(v1::RequestId { holder: "ghost".into(), epoch: MOST, number: MOST });
        greedy.open_from = MOST;
        // It may be granted what is free, to somebody who never comes back: then that expires.
        peer.reserve(greedy).await.ok();
        let entries = vec![b"rubbish".to_vec(), b"{}".to_vec(), br#"{"namespace": 7}"#.to_vec(), vec![0xff; 10_000]];
        let known = vec![v1::Known { revision_counter: MOST, ..v1::Known::default() }];
        peer.sync_actions(v1::SyncActionsRequest { known, entries, ..Default::default() }).await.ok();
        for numbers in [vec![u32::MAX], vec![1; 100_000]] {
            let of_groups = peer.action_digests(v1::ActionDigestsRequest { groups: numbers.clone() }).await;
            let of_buckets = peer.sync_actions(v1::SyncActionsRequest { buckets: numbers, ..Default::default() }).await;
            assert_eq!([of_groups.unwrap_err().code(), of_buckets.unwrap_err().code()], [Code::InvalidArgument; 2]);
        }
        for hash in ["../../node.toml", "/etc/passwd", "", &"f".repeat(100_000)] {
            let found = code(&mut peer, hash).await.unwrap_or_default();
            assert!(found.is_empty(), "{hash}: {} bytes", found.len());
        }
        // Over what is taken in at all.
        let entries = vec![vec![b' '; 80 << 20]];
        let refused = peer.sync_actions(v1::SyncActionsRequest { entries, ..Default::default() }).await.unwrap_err();
        assert_matches!(refused.code(), Code::OutOfRange | Code::ResourceExhausted | Code::Unknown, "{refused}");
    });
    bench.mesh.await_all_live();
    // What the ghost may hold it loses by time.
    until("no lease of a ghost is left", || bench.mesh[1].granted_leases().is_empty());
    bench.expect_that_it_never_ran();
    // The peer may not know yet that there are free slots again.
    assert_eq!(bench.mesh[2].run("there", &json!({"n": 2})).result["echo"], json!({"n": 2}));
    bench.expect_no_panic();
}

impl Bench {
    fn new() -> Self {
        let mesh = Mesh::of(2);
        mesh[1].create_builtin("there", "echo", 4);
        let container = mesh[1].run("there", &json!({})).container().to_owned();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let address = format!("http://{}", mesh[1].mesh_addr());
        let client = runtime.block_on(MeshClient::connect(address)).unwrap();
        Self { client, runtime, mesh, container }
    }

    fn epoch(&self, number: usize) -> u64 {
        self.mesh[number].status()["epoch"].as_u64().unwrap()
    }

    fn say(&mut self, talk: impl AsyncFnOnce(MeshClient<Channel>)) {
        self.runtime.block_on(talk(self.client.clone()));
    }

    /// What the first node has counted.
    fn malformed(&self) -> u64 {
        let metrics = String::from_utf8(self.mesh[1].get("/metrics").body).unwrap();
        let line = metrics.lines().find_map(|line| line.strip_prefix("embermesh_grpc_malformed_total "));
        line.unwrap().parse().unwrap()
    }

    /// The container has run once, is there, and serves both nodes.
    fn expect_nothing_changed(&self) {
        self.expect_that_it_never_ran();
        self.mesh.hears_of_container(2, 1);
        for number in [1, 2] {
            let ran = self.mesh[number].run("there", &json!({ "n": number }));
            assert_eq!((ran.container(), &ran.result["echo"]["n"]), (self.container.as_str(), &json!(number)));
        }
        self.expect_no_panic();
    }

    fn expect_that_it_never_ran(&self) {
        let containers = self.mesh[1].containers();
        assert_eq!(containers[0]["container_id"], json!(self.container));
        assert_eq!((&containers[0]["runs"], &containers[0]["state"]), (&json!(1), &json!("warm")), "{containers:?}");
    }

    fn expect_no_panic(&self) {
        expect_it_serves(&self.mesh);
        assert!(!self.mesh[2].log().contains("panicked"), "{}", self.mesh[2].log());
    }
}

/// The same, as a node of that cluster says it.
fn of<T>(cluster: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("embermesh-cluster", cluster.parse().unwrap());
    request
}

fn reserve(holder_epoch: u64, number: u64, owner_epoch: u64, slots: u32, wait_us: u64) -> v1::ReserveRequest {
    v1::ReserveRequest {
        request: Some(v1::RequestId { holder: "n2".into(), epoch: holder_epoch, number }),
        owner_epoch,
        open_from: 1,
        action: Some(action()),
        slots,
        wait_us,
        start: false,
        demand: 1,
        waited_us: 0,
        container: None,
        run: None,
        mandate: String::new(),
    }
}

fn run(holder_epoch: u64, number: u64, owner_epoch: u64, container_epoch: u64, counter: u64) -> v1::RunRequest {
    v1::RunRequest {
        request: Some(v1::RequestId { holder: "n2".into(), epoch: holder_epoch, number }),
        owner_epoch,
        open_from: 1,
        container: Some(v1::ContainerId { owner: "n1".into(), epoch: container_epoch, number: 1 }),
        fence: Some(v1::Fence { epoch: container_epoch, counter }),
        action: Some(action()),
        keep: 1,
        run: Some(v1::Activation {
            activation_id: number.to_be_bytes().repeat(2),
            attempt: 1,
            body: b"{\"forged\": true}".as_slice().into(),
            transaction_id: "forged".into(),
            traceparent: String::new(),
            max_result_bytes: 0,
        }),
        mandate: String::new(),
    }
}

fn action() -> v1::ActionRef {
    let (namespace, name, revision_node) = ("guest".into(), "there".into(), "n1".into());
    v1::ActionRef { namespace, name, revision_counter: 1, revision_node }
}

async fn code(peer: &mut MeshClient<Channel>, hash: &str) -> Result<Vec<u8>, Status> {
    let mut chunks =
        peer.fetch_code(v1::FetchCodeRequest { hash: hash.to_owned(), ..Default::default() }).await?.into_inner();
    let mut all = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        all.extend_from_slice(&chunk.data);
    }
    Ok(all)
}
