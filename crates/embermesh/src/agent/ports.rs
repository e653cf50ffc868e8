//! Keeps the listeners of the API and the ingress from one agent to the next. Clients wait in their backlog meanwhile.
//!
//! systemd holds a copy of each, and a restart in place inherits them.

use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, RawFd};
use std::process::Command;
use std::{env, io, process};

use async_trait::async_trait;
use embermesh_node::config::ListenSection;
use embermesh_node::peers::net::{HostNet, Listener, Net, Stream};
use parking_lot::Mutex;
use socket2::{SockRef, Socket};
use tokio::net::TcpListener;

use crate::agent::service;

/// Tells the next agent of this process: its pid, and then the descriptors, with spaces between.
const VARIABLE: &str = "_EMBERMESH_PORTS";

/// The host's network, with listeners that outlive the node.
#[derive(Debug)]
pub(super) struct Ports(Mutex<Vec<Socket>>);

impl Ports {
    /// To be called once, before the process opens a file or starts another.
    #[allow(unsafe_code, reason = "an inherited descriptor is known only by its number")]
    pub(super) fn inherit() -> Self {
        let passed = env::var(VARIABLE).unwrap_or_default();
        let numbers: Vec<RawFd> = match passed.strip_prefix(&format!("{} ", process::id())) {
            Some(numbers) => numbers.split(' ').filter_map(|number| number.parse().ok()).collect(),
            None => sd_notify::listen_fds().into_iter().flatten().collect(),
        };
        // SAFETY: Both variables name this process, so it has been given these descriptors, and nothing else owns them.
        let sockets = numbers.into_iter().map(|number| unsafe { Socket::from_raw_fd(number) });
        Self(Mutex::new(sockets.filter(|socket| socket.set_cloexec(true).is_ok()).collect()))
    }

    /// Closes the listeners that these settings no longer have.
    pub(super) fn keep_only(&self, listen: &ListenSection) {
        let port_80 = listen.ingress.filter(|_| listen.port_80).map(|ingress| SocketAddr::new(ingress.ip(), 80));
        let wanted = [Some(listen.api), listen.ingress, port_80];
        let is_wanted = |socket: &Socket| address_of(socket).is_some_and(|at| wanted.contains(&Some(at)));
        for socket in self.0.lock().extract_if(.., |socket| !is_wanted(socket)) {
            // This frees the port at once, and makes systemd close its copy.
            socket.shutdown(Shutdown::Read).ok();
        }
    }

    /// From now on, a port closes with the node's listener.
    pub(super) fn release(&self) {
        self.0.lock().clear();
        service::forget_listeners();
    }

    /// No other process may be started afterwards.
    pub(super) fn pass_on(&self, command: &mut Command) {
        let sockets = self.0.lock();
        let open = sockets.iter().filter(|socket| socket.set_cloexec(false).is_ok());
        let numbers = Vec::from_iter(open.map(|socket| socket.as_raw_fd().to_string()));
        command.env(VARIABLE, format!("{} {}", process::id(), numbers.join(" ")));
    }

    fn kept(&self, at: SocketAddr) -> io::Result<Option<TcpListener>> {
        let sockets = self.0.lock();
        let Some(socket) = sockets.iter().find(|socket| address_of(socket) == Some(at)) else { return Ok(None) };
        // The API ends by filtering new connections out, whose clients then try again.
        socket.detach_filter().ok();
        socket.set_nonblocking(true)?;
        TcpListener::from_std(socket.try_clone()?.into()).map(Some)
    }
}

fn address_of(socket: &Socket) -> Option<SocketAddr> {
    socket.local_addr().ok()?.as_socket()
}

#[async_trait]
impl Net for Ports {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        HostNet.listen(at).await
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        HostNet.connect(to).await
    }

    async fn listen_api(&self, at: SocketAddr) -> io::Result<Option<TcpListener>> {
        let listener = match self.kept(at)? {
            Some(listener) => listener,
            None => {
                let Some(listener) = HostNet.listen_api(at).await? else { return Ok(None) };
                self.0.lock().push(SockRef::from(&listener).try_clone()?);
                listener
            }
        };
        service::store_listener(listener.as_fd());
        Ok(Some(listener))
    }
}
