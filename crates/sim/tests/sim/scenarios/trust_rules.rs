//! One story for each rule of a secured mesh. Each returns how its rule was broken. `trust.rs` expects that they hold, and
//! `tests/planted.rs` that each sees its planted bug.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::copies::FolderId;
use embermesh_host::data_dir::DataDir;
use embermesh_http::{Headers, client, multiplex};
use embermesh_node::Node;
use embermesh_node::config::{JournalSection, NodeConfig, ProtocolSection};
use embermesh_node::security::trust::enrol::Enrolment;
use embermesh_node::security::trust::views::NewToken;
use embermesh_node::security::trust::{TokenTerms, TrustError};
use embermesh_proto::v1;
use embermesh_sim::simulator::{Loses, NodeSetting, Setting, SimulatedNet, World, name_of, on_a_thread_of_the_seed};
use prost::Message as _;

const SOON: Duration = Duration::from_secs(20);
const PERMISSION_DENIED: &str = "7";

pub(crate) type Verdict = Result<(), String>;
type Connection = h2::client::SendRequest<bytes::Bytes>;

pub(crate) fn a_member_speaks_only_for_itself() -> Verdict {
    secured(3, |mesh| {
        let connection = connect(mesh, 1, 0).unwrap();
        for (named, is_forged) in [(1, false), (2, true)] {
            for (method, message) in messages_of(&mesh.node(named).unwrap()) {
                let status = call(mesh, 1, &connection, method, message).unwrap();
                demand(
                    (status == PERMISSION_DENIED) == is_forged,
                    &format!("{method} as {}: {status}", name_of(named)),
                )?;
            }
            let status = run_as_frame(mesh, 1, 0, named);
            demand(status == if is_forged { 403 } else { 200 }, &format!("a frame as {}: {status}", name_of(named)))?;
        }
        demand(refusals(mesh, 0, "wrong_sender") == 17, "not all refusals were counted")
    })
}

pub(crate) fn a_datagram_is_accepted_once() -> Verdict {
    secured(2, |mesh| {
        mesh.record_gossip(1);
        mesh.pass(Duration::from_secs(2))?;
        mesh.crash(1, Loses::Nothing);
        let recording = mesh.record_gossip(1);
        for when in ["before", "after"] {
            mesh.pass(Duration::from_secs(3))?;
            let received = |mesh: &World| mesh.node(0).unwrap().status().gossip_bytes_received;
            let (before, datagrams) = (received(mesh), recording.clone());
            on(mesh, 0, |node| async move {
                let socket = turmoil::net::UdpSocket::bind("0.0.0.0:9").await.unwrap();
                for datagram in datagrams {
                    socket.send_to(&datagram, node.mesh_addr()).await.unwrap();
                }
            });
            mesh.pass(Duration::from_secs(1))?;
            demand(received(mesh) == before, &format!("a recorded datagram reached gossip {when} a restart"))?;
            demand(refusals(mesh, 0, "datagram_replayed") >= recording.len().max(1), "replays were not counted")?;
            mesh.crash(0, Loses::Nothing);
            mesh.restart(0);
        }
        Ok(())
    })
}

pub(crate) fn a_token_admits_one_node() -> Verdict {
    secured(2, |mesh| {
        let (token, folder) = (token(mesh, 0), tempfile::tempdir().unwrap());
        let (x, y) = (join(folder.path(), "x", &token), join(folder.path(), "y", &token));
        let (x, y) = on(mesh, 1, |_| async { tokio::join!(x, y) });
        demand(x.is_ok() != y.is_ok(), &format!("two joins at once: {x:?}, {y:?}"))?;
        mesh.crash(0, Loses::LastWrites);
        mesh.restart(0);
        mesh.until("the issuer is back", SOON, |mesh| mesh.node(0).is_some())?;
        let z = join(folder.path(), "z", &token);
        demand(on(mesh, 1, |_| z).is_err() && refusals(mesh, 0, "token") == 1, "a restart has revived the token")
    })
}

pub(crate) fn an_ejected_node_is_not_served() -> Verdict {
    secured(3, |mesh| {
        let connection = connect(mesh, 2, 1).unwrap();
        call(mesh, 2, &connection, "Identify", Vec::new()).unwrap();
        let began = mesh.elapsed();
        demand(eject(mesh, 0, 2).unwrap().is_empty(), "the ejection was not confirmed")?;
        demand(call(mesh, 2, &connection, "Identify", Vec::new()).is_none(), "an open connection is still served")?;
        demand((0..2).all(|member| connect(mesh, 2, member).is_err()), "a new connection is served")?;
        demand(connect(mesh, 1, 2).is_err(), "a member calls the ejected node")?;
        demand(mesh.elapsed() - began < Duration::from_secs(2), "the ejection took two seconds")?;
        mesh.pass(SOON / 2)?;
        let view = |node| mesh.node(node).unwrap().trust().unwrap().view();
        demand(view(2).ejected && view(2).gossip_key_id != view(1).gossip_key_id, "the ejected node has the new key")?;
        demand(mesh.state_seen_by(1, 2).as_deref() == Some("left"), "the ejected node counts as a member")
    })
}

fn demand(holds: bool, otherwise: &str) -> Verdict {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}

/// Plays a story in a secured mesh. The clock of n2 is a day behind the issuer's, and that of n3 a day ahead.
pub(crate) fn secured(nodes: usize, story: impl FnOnce(&mut World) -> Verdict + Send + 'static) -> Verdict {
    let node =
        |n: usize| NodeSetting { drift_ppm: 0, wall_off_s: [0, -86_400, 86_400][n % 3], memory_mb: 1024, swap_mb: 0 };
    let setting = Setting {
        limits: Default::default(),
        protocol: ProtocolSection::default(),
        journal: JournalSection { copies: Some(2), ..JournalSection::default() },
        gossip: Duration::from_millis(250),
        nodes: (0..nodes).map(node).collect(),
        actions: Vec::new(),
        latency_ms: 5,
        adopts: false,
        charges_use: false,
        secured: true,
        frozen: None,
    };
    on_a_thread_of_the_seed(19, move || {
        let (mut mesh, all) = (World::start(19, &setting, false).unwrap(), Vec::from_iter(0..nodes));
        let lists_all =
            |mesh: &World, n| mesh.node(n).is_some_and(|node| node.trust().unwrap().view().nodes.len() == nodes);
        mesh.until("all have joined", SOON, |mesh| mesh.agree_on_live(&all) && (0..nodes).all(|n| lists_all(mesh, n)))
            .unwrap();
        story(&mut mesh)
    })
}

/// Runs a job on a node's host.
pub(crate) fn on<F>(mesh: &mut World, node: usize, job: impl FnOnce(Node) -> F + Send + 'static) -> F::Output
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let pending = mesh.begin(node, job);
    mesh.end("a job ends", SOON, pending).unwrap()
}

pub(crate) fn eject(mesh: &mut World, at: usize, whom: usize) -> Result<Vec<String>, TrustError> {
    on(mesh, at, move |node| async move { node.trust().unwrap().eject(name_of(whom)).await })
}

pub(crate) fn token(mesh: &mut World, at: usize) -> NewToken {
    on(mesh, at, |node| async move { node.trust().unwrap().create_token(TokenTerms::default()).await.unwrap() })
}

/// Joins with a data folder below `parent`.
pub(crate) fn join(
    parent: &Path,
    name: &str,
    token: &NewToken,
) -> impl Future<Output = Result<(), TrustError>> + use<> {
    let mut config = NodeConfig::default();
    config.node.id = name.to_owned();
    let folder = DataDir::open_with(&parent.join(name), name, &config.node.cluster, &[parent.join("locks")]).unwrap();
    let (at, token) = (token.address, token.token.parse().unwrap());
    async move { Enrolment { config: &config, folder: &folder, now_ms: 0 }.join(&SimulatedNet, at, &token).await }
}

pub(crate) fn refusals(mesh: &World, node: usize, reason: &str) -> usize {
    let name = format!("embermesh_peer_refusals_total{{reason=\"{reason}\"}} ");
    mesh.node(node).unwrap().render_metrics().lines().find_map(|line| line.strip_prefix(&name)?.parse().ok()).unwrap()
}

pub(crate) fn connect(mesh: &mut World, from: usize, to: usize) -> Result<Connection, String> {
    connect_at(mesh, from, to, mesh.node(to).unwrap().mesh_addr())
}

/// Connects with the certificate of `from`, and expects the node `to` at that address.
pub(crate) fn connect_at(mesh: &mut World, from: usize, to: usize, at: SocketAddr) -> Result<Connection, String> {
    on(mesh, from, move |node| async move {
        let net = node.trust().unwrap().dialer().to(Some(&NodeId::new(&name_of(to))));
        let (sender, connection) =
            h2::client::handshake(net.connect(at).await.map_err(|e| e.to_string())?).await.unwrap();
        tokio::spawn(connection);
        Ok(sender)
    })
}

/// The gRPC status at the head of the answer, if an answer comes.
pub(crate) fn call(mesh: &mut World, from: usize, by: &Connection, method: &str, message: Vec<u8>) -> Option<String> {
    let request = hyper::Request::post(format!("http://peer/embermesh.v1.Mesh/{method}")).body(()).unwrap();
    let connection = by.clone();
    on(mesh, from, |_| async move {
        let (answer, mut body) = connection.ready().await.ok()?.send_request(request, false).ok()?;
        body.send_data([&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat().into(), true).ok()?;
        Some(answer.await.ok()?.headers().get("grpc-status").map_or("0", |code| code.to_str().unwrap()).to_owned())
    })
}

/// The status of the answer to a multiplexed run in the name of `named`.
fn run_as_frame(mesh: &mut World, from: usize, to: usize, named: usize) -> u16 {
    let (at, name) = (mesh.node(to).unwrap().mesh_addr(), || name_of(named));
    let lease = v1::RunRequest {
        request: Some(v1::RequestId { holder: name(), epoch: 1, number: 0 }),
        container: Some(v1::ContainerId { owner: name(), epoch: 1, number: 1 }),
        fence: Some(v1::Fence::default()),
        action: Some(v1::ActionRef { namespace: name(), name: name(), revision_counter: 1, revision_node: name() }),
        ..Default::default()
    };
    let run = Some(v1::Activation { activation_id: vec![0; 16], ..Default::default() });
    let frame = v1::RunFrame { lease: lease.encode_to_vec().into(), number: 1, run, ..Default::default() };
    on(mesh, from, move |node| async move {
        let net = node.trust().unwrap().dialer().to(Some(&NodeId::new(&name_of(to))));
        let (mut connection, mut headers) =
            (client::Connection::new(net.connect(at).await.unwrap()), Headers::default());
        headers.append("host", "peer");
        headers.append("embermesh-cluster", &node.config().node.cluster);
        headers.append(multiplex::HEADER, multiplex::VERSION);
        connection.post("/runs", &headers, &Default::default(), 1_000).await.unwrap();
        multiplex::Caller::to_peer(connection, 1_000).run(&frame.encode_to_vec().into()).await.unwrap().status
    })
}

/// Each message that names its sender, in that node's name.
fn messages_of(node: &Node) -> [(&'static str, Vec<u8>); 16] {
    let name = || node.id().to_string();
    let folder = FolderId::of(&node.members().members.iter().find(|member| member.is_self).unwrap().instance).0;
    let request = || Some(v1::RequestId { holder: name(), epoch: 1, number: 1 });
    let container = Some(v1::ContainerId { owner: name(), epoch: 1, number: 1 });
    let primary = || Some(v1::PairMember { node: name(), folder });
    let pair = || Some(v1::Pair { id: vec![0; 16], primary: primary(), ..Default::default() });
    let records = vec![v1::RecordCopy { json: Vec::new(), folders: vec![folder] }];
    [
        ("Reserve", v1::ReserveRequest { request: request(), ..Default::default() }.encode_to_vec()),
        ("Run", v1::RunRequest { request: request(), mandate: "00".to_owned(), ..Default::default() }.encode_to_vec()),
        ("Release", v1::ReleaseRequest { holder: name(), ..Default::default() }.encode_to_vec()),
        ("Recall", v1::RecallRequest { owner: name(), ..Default::default() }.encode_to_vec()),
        ("Paused", v1::PausedRequest { server: container.clone(), clients: Vec::new() }.encode_to_vec()),
        ("Intent", v1::IntentRequest { container, ..Default::default() }.encode_to_vec()),
        ("StartAhead", v1::StartAheadRequest { from: name(), ..Default::default() }.encode_to_vec()),
        ("Veto", v1::VetoRequest { from: name(), ..Default::default() }.encode_to_vec()),
        ("Notice", v1::NoticeRequest { from: name(), ..Default::default() }.encode_to_vec()),
        ("Demand", v1::DemandRequest { from: name(), ..Default::default() }.encode_to_vec()),
        ("KeepCode", v1::KeepCodeRequest { from: name(), ..Default::default() }.encode_to_vec()),
        ("KeepBundle", v1::KeepBundleRequest { from: name(), ..Default::default() }.encode_to_vec()),
        ("KeepRecords", v1::KeepRecordsRequest { records }.encode_to_vec()),
        ("Standby", v1::StandbyRequest { pair: pair() }.encode_to_vec()),
        ("CopyJournal", v1::CopyJournalRequest { pair: pair(), changes: Vec::new() }.encode_to_vec()),
        ("Claim", v1::ClaimRequest { pair: pair(), claimant: folder }.encode_to_vec()),
    ]
}
