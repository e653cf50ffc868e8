//! Whether containers on the bridge are kept apart. The engine is asked for it, and may be without the means: with
//! `"iptables": false` Docker makes the bridge and no rule, and Podman does not know the option. So it is tried.
//!
//! Two containers with nothing but this program are on the bridge for a moment. One is asked whether it reaches the other.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::engine::Shared;
use super::labels::ISOLATION;
use super::spec::PROGRAM;
use crate::containers::EngineError;

/// What runs in them: `embermesh __neighbour`.
pub const NEIGHBOUR: &str = "__neighbour";

const PORT: u16 = 8080;
/// One that nobody removes ends by itself, and goes.
const LIFE: Duration = Duration::from_secs(60);
/// A neighbour on the same host answers within a millisecond; a packet that is dropped is not answered.
const REACHED_WITHIN: Duration = Duration::from_millis(300);
const REACH_TRIES: usize = 2;
/// For both to serve, and to tell.
const DEADLINE: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(5);
const MEMORY_BYTES: i64 = 64 << 20;
/// What was found wanting is tried again: somebody may have seen to it.
const AGAIN: Duration = Duration::from_secs(10);

const REACHED: &str = "reached";
const NOT_REACHED: &str = "not reached";

/// What was found, of the bridge with that id.
#[derive(Debug, Default)]
pub(super) struct Isolation(Mutex<Option<Found>>);

#[derive(Debug)]
struct Found {
    network: String,
    at: Instant,
    apart: bool,
}

impl Isolation {
    /// Another engine, or the same one set up otherwise, may have come up.
    pub(super) async fn forget(&self) {
        *self.0.lock().await = None;
    }

    /// Whether it was found wanting.
    pub(super) fn is_missing(&self) -> bool {
        self.0.try_lock().is_ok_and(|found| found.as_ref().is_some_and(|found| !found.apart))
    }

    /// Whether containers on that network are kept apart. Whoever asks while it is being tried waits for that.
    pub(super) async fn holds(&self, engine: &Shared, network: &str) -> Result<bool, EngineError> {
        let mut found = self.0.lock().await;
        if let Some(found) = &*found
            && found.network == network
            && (found.apart || found.at.elapsed() < AGAIN)
        {
            return Ok(found.apart);
        }
        let began = Instant::now();
        let apart = !Box::pin(try_it(engine, network)).await?;
        tracing::info!(network, apart, took = ?began.elapsed(), "whether containers on the bridge are kept apart was tried");
        *found = Some(Found { network: network.to_owned(), at: Instant::now(), apart });
        Ok(apart)
    }
}

/// Whether one container reaches another.
async fn try_it(engine: &Shared, network: &str) -> Result<bool, EngineError> {
    let image = engine.images.of_this_program().await?;
    let (one, other) =
        tokio::join!(Neighbour::start(engine, network, &image), Neighbour::start(engine, network, &image));
    let asked = async {
        let (one, other) = (one.as_ref().map_err(Clone::clone)?, other.as_ref().map_err(Clone::clone)?);
        // It serves: if its neighbour does not reach it, that is the bridge's doing.
        other.ask(None).await;
        Ok::<_, EngineError>(one.ask(Some(other.address)).await == REACHED)
    };
    // Calls of the engine have deadlines of their own. One around the whole trial would skip the removal.
    let reached = timeout(DEADLINE, asked).await.unwrap_or_else(|_| {
        let why = format!("no container on the network answered within {DEADLINE:?}");
        Err(EngineError::Refused(format!("whether containers are kept apart can't be told: {why}")))
    });
    for neighbour in [one, other].into_iter().flatten() {
        if let Err(error) = engine.api.remove(&neighbour.id).await {
            tracing::debug!(%error, "a container of the trial goes by itself");
        }
    }
    reached
}

struct Neighbour {
    id: String,
    address: SocketAddr,
}

impl Neighbour {
    async fn start(engine: &Shared, network: &str, image: &str) -> Result<Self, EngineError> {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let body = ContainerCreateBody {
            image: Some(image.to_owned()),
            entrypoint: Some(vec![PROGRAM.to_owned()]),
            cmd: Some(vec![NEIGHBOUR.to_owned()]),
            stop_timeout: Some(0),
            labels: Some(HashMap::from([(ISOLATION.to_owned(), "true".to_owned())])),
            host_config: Some(HostConfig {
                network_mode: Some(network.to_owned()),
                auto_remove: Some(true),
                memory: Some(MEMORY_BYTES),
                readonly_rootfs: Some(true),
                cap_drop: Some(vec!["ALL".to_owned()]),
                security_opt: Some(vec!["no-new-privileges".to_owned()]),
                ..HostConfig::default()
            }),
            ..ContainerCreateBody::default()
        };
        let name = format!("{}-neighbour-{}-{number}", engine.owner.name(&engine.config.node_id), std::process::id());
        let id = engine.api.create(&name, body).await?;
        let started = async {
            engine.api.start(&id).await?;
            let inspected = engine.api.inspect(&id).await?;
            let networks = inspected.network_settings.and_then(|settings| settings.networks).unwrap_or_default();
            let address = networks.into_values().find_map(|network| network.ip_address?.parse::<IpAddr>().ok());
            address.ok_or_else(|| EngineError::Refused("a container on the bridge has no address".to_owned()))
        };
        match started.await {
            Ok(address) => Ok(Self { id, address: SocketAddr::new(address, PORT) }),
            Err(error) => {
                engine.api.remove(&id).await.ok();
                Err(error)
            }
        }
    }

    /// Whether it reaches that address; until it answers.
    async fn ask(&self, address: Option<SocketAddr>) -> String {
        loop {
            let asked = async {
                let mut stream = tokio::net::TcpStream::connect(self.address).await?;
                let question = address.map_or_else(String::new, |address| address.to_string());
                stream.write_all(format!("{question}\n").as_bytes()).await?;
                let mut answer = String::new();
                stream.read_to_string(&mut answer).await?;
                std::io::Result::Ok(answer)
            };
            match asked.await {
                Ok(answer) if !answer.is_empty() => return answer,
                _ => sleep(POLL).await,
            }
        }
    }
}

/// Tells whoever names an address whether it is reached from here.
pub fn neighbour() -> ExitCode {
    std::thread::spawn(|| {
        std::thread::sleep(LIFE);
        std::process::exit(0);
    });
    let listener = match TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)) {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("embermesh {NEIGHBOUR}: port {PORT} can't be opened: {error}");
            return ExitCode::FAILURE;
        }
    };
    for stream in listener.incoming().flatten() {
        // Who connects only to see whether that works asks for nothing.
        answer(&stream).ok();
    }
    ExitCode::SUCCESS
}

fn answer(mut stream: &TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(LIFE))?;
    let mut question = String::new();
    BufReader::new(stream).read_line(&mut question)?;
    let reaches =
        |address: &SocketAddr| (0..REACH_TRIES).any(|_| TcpStream::connect_timeout(address, REACHED_WITHIN).is_ok());
    let reached = question.trim().parse().is_ok_and(|address| reaches(&address));
    stream.write_all(if reached { REACHED } else { NOT_REACHED }.as_bytes())
}
