//! A container's network as the agent sees it: one of its own, which its supervisor makes, or the host's.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Once};

use embermesh_types::service::Workload;
use nix::unistd::{getegid, geteuid};
use tokio::net::{TcpListener, TcpSocket, UnixListener};

use super::tether::Role;
use crate::ContainerSpec;
use crate::folder::{Folder, WARDEN_SOCKET};
use crate::network::door::Door;
use crate::network::siblings;
use crate::service::server::Place;
use crate::service::{ServiceSpec, USUAL_PORT};

pub(super) struct Network {
    /// A service's `$PORT`.
    port: Option<u16>,
    kind: Kind,
}

/// Where a container reaches the services of its namespace.
#[derive(Default)]
pub(super) struct Outlets {
    pub(super) siblings: Option<TcpListener>,
    pub(super) door: Option<Arc<Door>>,
}

enum Kind {
    Own { awaits_warden: UnixListener },
    Host { siblings: Option<TcpListener> },
}

impl Network {
    /// Chooses the network. `refused` says why the host gives none of its own.
    pub(super) fn new(spec: &ContainerSpec, refused: Option<&str>, folder: &Folder) -> io::Result<Self> {
        if refused.is_none() && (spec.service.is_some() || spec.guards.function_network) {
            let awaits_warden = folder.listen(WARDEN_SOCKET, (geteuid().as_raw(), getegid().as_raw()))?;
            let port = spec.service.as_ref().map(|service| service.settings.port.unwrap_or(USUAL_PORT));
            Ok(Self { port, kind: Kind::Own { awaits_warden } })
        } else {
            let listen_on_host = || siblings::listen(TcpSocket::new_v4()?, (siblings::IP, 0).into());
            let siblings = (!spec.guards.private_siblings).then(listen_on_host).transpose()?;
            let port =
                spec.service.as_ref().zip(refused).map(|(service, why)| port_of_host(service, why)).transpose()?;
            Ok(Self { port, kind: Kind::Host { siblings } })
        }
    }

    pub(super) fn is_own(&self) -> bool {
        matches!(self.kind, Kind::Own { .. })
    }

    /// The variables that tell the program where to listen, and where to call its siblings.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&'static str, String)> {
        let siblings = match &self.kind {
            Kind::Own { .. } => Some(siblings::address(self.port)),
            Kind::Host { siblings } => siblings.as_ref().and_then(|listener| listener.local_addr().ok()),
        };
        let port = self.port.map(|port| ("PORT", port.to_string()));
        port.into_iter().chain(siblings.map(|address| (siblings::VARIABLE, format!("http://{address}"))))
    }

    /// Returns where a service's program listens, too. Adds what a later agent needs to `files`.
    pub(super) async fn open(self, files: &mut Vec<(Role, OwnedFd)>) -> io::Result<(Option<Place>, Outlets)> {
        let (door, siblings) = match self.kind {
            Kind::Host { siblings } => (None, siblings),
            Kind::Own { awaits_warden } => {
                let door = Arc::new(Door::accept(awaits_warden).await?);
                files.push((Role::Door, door.copy()?));
                (Some(door.clone()), Some(door.listen(siblings::address(self.port)).await?))
            }
        };
        if let Some(listener) = &siblings {
            files.push((Role::Siblings, listener.as_fd().try_clone_to_owned()?));
        }
        Ok((self.port.map(|port| Place { port, door: door.clone() }), Outlets { siblings, door }))
    }
}

fn port_of_host(service: &ServiceSpec, why: &str) -> io::Result<u16> {
    match service.settings.workload() {
        Workload::Http => {}
        Workload::Worker => return Ok(USUAL_PORT),
        Workload::Tcp => {
            return Err(io::Error::other(format!(
                "a TCP service needs one of its own, and this host gives none ({why})"
            )));
        }
    }
    if !service.may_use_host_network {
        return Err(io::Error::other(format!(
            "a private service needs one of its own, and this host gives none ({why}). On a port of the host it can be \
             reached without a key: allow that with the setting services.host_network, or deploy it with --public"
        )));
    }
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(%why, "services listen on ports of this host: its programs reach them directly, and so do other hosts unless they bind 127.0.0.1");
    });
    Ok(std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port())
}
