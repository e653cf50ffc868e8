//! Ends the commands of `embermesh exec` whose callers have gone, also if their agent has.
//!
//! Docker closes a program's stdin when the agent's connection ends, and the program would take that for the end of its input.
//! So the keeper holds a copy of each such connection. When the agent has gone, it ends the programs, and only then lets go.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use bollard::models::ContainerCreateBody;
use bollard::query_parameters::KillContainerOptionsBuilder;
use embermesh_http::exec::HANG_UP_GRACE;
use futures::StreamExt as _;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::api::{Api, CHANGE, Failure, QUERY_TIMEOUT};
use super::leases::Leases;
use crate::process::tether::{LEASE, Message, Tether};
use crate::service::KeeperLease;

const HOLD: u8 = b'h';
const RELEASE: u8 = b'r';
const EXIT_POLL: Duration = Duration::from_millis(20);
/// The exit status if Docker has failed, as with `docker run`.
pub(super) const UNKNOWN_STATUS: u8 = 125;

/// A command as Docker knows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Process {
    /// `helper` creates the container that ends it.
    Beside {
        exec: String,
        helper: Box<ContainerCreateBody>,
    },
    First {
        container: String,
    },
}

/// The agent's end. Without a keeper it does nothing.
#[derive(Debug, Clone, Default)]
pub(super) struct Holder(pub(super) Weak<Tether>);

/// The keeper's end.
#[derive(Default)]
pub(super) struct OpenCommands(HashMap<String, (Process, Vec<OwnedFd>)>);

#[derive(Serialize, Deserialize)]
struct Held {
    mark: String,
    process: Process,
}

impl Process {
    /// Waits for its end.
    pub(super) async fn status(&self, api: &Api) -> Result<u8, Failure> {
        loop {
            let (is_running, code) = match self {
                Self::Beside { exec, .. } => {
                    let state = api.within(QUERY_TIMEOUT, api.docker().inspect_exec(exec)).await?;
                    (state.running, state.exit_code)
                }
                Self::First { container } => {
                    let state = api.inspect(container).await?.state.unwrap_or_default();
                    (state.running, state.exit_code)
                }
            };
            if is_running != Some(true) {
                return Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(UNKNOWN_STATUS));
            }
            sleep(EXIT_POLL).await;
        }
    }

    /// Returns when it has ended. A helper gets that name.
    pub(super) async fn hang_up(&self, api: &Api, name: &str) -> Result<(), Failure> {
        let docker = api.docker();
        match self {
            Self::Beside { exec, helper } => match api.within(QUERY_TIMEOUT, docker.inspect_exec(exec)).await {
                Err(Failure::Missing(_)) => Ok(()),
                state => run_helper(api, name, (**helper).clone(), state?.pid).await,
            },
            Self::First { container } => {
                for signal in ["SIGHUP", "SIGKILL"] {
                    let signal = KillContainerOptionsBuilder::new().signal(signal).build();
                    // The container may be gone already.
                    api.within(QUERY_TIMEOUT, docker.kill_container(container, Some(signal))).await.ok();
                    if let Ok(Ok(_) | Err(Failure::Missing(_))) = timeout(HANG_UP_GRACE, self.status(api)).await {
                        return Ok(());
                    }
                }
                Err(Failure::Unknown("its container has not ended".to_owned()))
            }
        }
    }
}

impl Holder {
    /// To be called before the program starts.
    pub(super) fn hold(&self, mark: &str, process: &Process, connection: BorrowedFd<'_>) {
        let Some(tether) = self.0.upgrade() else { return };
        let held = serde_json::to_vec(&Held { mark: mark.to_owned(), process: process.clone() }).unwrap_or_default();
        if let Err(error) = tether.send(HOLD, &held, &[connection.as_raw_fd()]) {
            tracing::warn!(%error, "the keeper has not taken a command, whose input would end with this agent");
        }
    }

    /// Gives the keeper the lease of a container, or without one tells it that the container has gone; see [`Leases::set`].
    pub(super) fn share_lease(&self, names: &str, lease: Option<&KeeperLease>) -> io::Result<()> {
        let Some(tether) = self.0.upgrade() else { return Ok(()) };
        let timer = lease.map(KeeperLease::share).transpose()?;
        tether.send(LEASE, names.as_bytes(), &Vec::from_iter(timer.iter().map(OwnedFd::as_raw_fd)))
    }

    /// The program has ended.
    pub(super) fn release(&self, mark: &str) {
        if let Some(tether) = self.0.upgrade() {
            tether.send(RELEASE, mark.as_bytes(), &[]).ok();
        }
    }
}

impl OpenCommands {
    /// Returns when the agent has gone.
    pub(super) async fn follow(agent: Tether, leases: &mut Leases) -> Self {
        let mut open = Self::default();
        while let Some(Message { kind, body, mut files }) = agent.receive().await {
            if kind == LEASE {
                leases.set(&String::from_utf8_lossy(&body), files.pop());
            } else if kind == RELEASE {
                open.0.remove(&*String::from_utf8_lossy(&body));
            } else if let Ok(Held { mark, process }) = serde_json::from_slice(&body) {
                open.0.insert(mark, (process, files));
            }
        }
        open
    }

    /// Their inputs stay open until this is dropped.
    pub(super) async fn end_all(&self, socket: &Path) {
        if !self.0.is_empty()
            && let Ok(api) = Api::connect(socket).await
        {
            let api = &api;
            let ends = self.0.iter().map(|(mark, (process, _))| async move {
                process.hang_up(api, &new_helper_name()).await.ok();
                // The agent may have ended between the creation of its own helper and its start.
                api.remove(&helper_name(mark)).await.ok();
            });
            join_all(ends).await;
        }
    }
}

/// That of the agent's helper for the command with this mark, which ends with a UUID.
pub(super) fn helper_name(mark: &str) -> String {
    format!("embermesh-hang-up-{}", mark.rsplit('/').next().unwrap_or(mark))
}

pub(super) fn new_helper_name() -> String {
    helper_name(&Uuid::new_v4().simple().to_string())
}

/// Runs the container that ends a command's processes, and those of that session.
pub(super) async fn run_helper(
    api: &Api,
    name: &str,
    mut body: ContainerCreateBody,
    session: Option<i64>,
) -> Result<(), Failure> {
    body.cmd.get_or_insert_default().extend(session.map(|pid| pid.to_string()));
    let helper = api.create(name, body).await?;
    let started = api.start(&helper).await;
    if started.is_ok() {
        timeout(CHANGE, api.docker().wait_container(&helper, None).next()).await.ok();
    }
    api.remove(&helper).await.and(started)
}
