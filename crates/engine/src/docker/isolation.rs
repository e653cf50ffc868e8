//! Checks whether the bridge isolates containers from each other. The engine may ignore the isolation option: Docker
//! with `"iptables": false` creates no rule, and Podman does not know the option.
//!
//! The check briefly starts two containers that hold only this program. One tries to connect to the other.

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

use super::engine::{Shared, remove_labelled};
use super::labels::ISOLATION;
use super::spec::PROGRAM;
use crate::EngineError;

/// The subcommand that check containers run: `embermesh __neighbour`.
pub const NEIGHBOUR: &str = "__neighbour";

const PORT: u16 = 8080;
/// A leftover check container exits after this time, and the engine removes it.
const LIFE: Duration = Duration::from_secs(60);
/// A neighbour on the same host answers within a millisecond; a packet that is dropped is not answered.
const REACHED_WITHIN: Duration = Duration::from_millis(300);
const REACH_TRIES: usize = 2;
/// Timeout for both check containers to listen and respond.
const DEADLINE: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(5);
const MEMORY_BYTES: i64 = 64 << 20;
/// How long a negative result is cached. The operator may fix the bridge meanwhile.
const FAILURE_TTL: Duration = Duration::from_secs(10);

const REACHED: &str = "reached";
const NOT_REACHED: &str = "not reached";

/// The cached check result for one bridge.
#[derive(Debug, Default)]
pub(super) struct Isolation(Mutex<Option<CheckResult>>);

#[derive(Debug)]
struct CheckResult {
    network: String,
    at: Instant,
    isolated: bool,
}

impl CheckResult {
    fn is_current(&self) -> bool {
        self.isolated || self.at.elapsed() < FAILURE_TTL
    }
}

impl Isolation {
    /// Clears the result, because the engine may have been replaced or reconfigured.
    pub(super) async fn forget(&self) {
        *self.0.lock().await = None;
    }

    /// Whether a recent check found that containers reach each other.
    pub(super) fn is_missing(&self) -> bool {
        self.0
            .try_lock()
            .is_ok_and(|result| result.as_ref().is_some_and(|result| !result.isolated && result.is_current()))
    }

    /// Whether the network isolates its containers. Concurrent callers wait for a running check.
    pub(super) async fn holds(&self, engine: &Shared, network: &str) -> Result<bool, EngineError> {
        let mut result = self.0.lock().await;
        if let Some(result) = &*result
            && result.network == network
            && result.is_current()
        {
            return Ok(result.isolated);
        }
        let began = Instant::now();
        // A restart or a crash may have cut a check off. A container that it had not started yet would stay for ever.
        if let Err(error) = remove_labelled(&engine.api, ISOLATION, &engine.config.instance).await {
            tracing::debug!(%error, "the containers of an earlier probe could not be removed");
        }
        let isolated = !Box::pin(neighbours_connect(engine, network)).await?;
        tracing::info!(network, isolated, took = ?began.elapsed(), "probed the bridge's container isolation");
        *result = Some(CheckResult { network: network.to_owned(), at: Instant::now(), isolated });
        Ok(isolated)
    }
}

/// Whether one container reaches another.
async fn neighbours_connect(engine: &Shared, network: &str) -> Result<bool, EngineError> {
    let image = engine.images.of_this_program().await?;
    let (one, other) =
        tokio::join!(Neighbour::start(engine, network, &image), Neighbour::start(engine, network, &image));
    let asked = async {
        let (one, other) = (one.as_ref().map_err(Clone::clone)?, other.as_ref().map_err(Clone::clone)?);
        // Wait until the target listens, so that only the bridge can make the connection fail.
        other.ask(None).await;
        Ok::<_, EngineError>(one.ask(Some(other.address)).await == REACHED)
    };
    // Engine calls have their own timeouts. A timeout around the whole check would skip the removal.
    let reached = timeout(DEADLINE, asked).await.unwrap_or_else(|_| {
        let why = format!("no container on the network answered within {DEADLINE:?}");
        Err(EngineError::Refused(format!("the container isolation probe failed: {why}")))
    });
    for neighbour in [one, other].into_iter().flatten() {
        if let Err(error) = engine.api.remove(&neighbour.id).await {
            tracing::debug!(%error, "a probe container could not be removed: it will exit by itself");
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
            labels: Some(HashMap::from([(ISOLATION.to_owned(), engine.config.instance.clone())])),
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

    /// Asks the check container whether it can connect to `address`. Retries until it responds.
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

/// The server in a check container. Reads an address from each client and replies whether it is reachable.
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
        // Ignore errors: a client may connect only to check that the server listens.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failed_check_refuses_custom_images_only_until_it_expires() {
        let failed = CheckResult { network: "bridge".to_owned(), at: Instant::now(), isolated: false };
        let isolation = Isolation(Mutex::new(Some(failed)));
        assert!(isolation.is_missing());
        tokio::time::advance(FAILURE_TTL).await;
        assert!(!isolation.is_missing());
    }
}
