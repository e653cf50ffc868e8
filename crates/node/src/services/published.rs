//! Listens on the TCP ports that services publish, at the address of the ingress.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_engine::network::internal::Connection;
use embermesh_types::mesh_api::Problem;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Services;
use super::connection::ACCEPT_PAUSE;

/// How soon a port that another program has is tried again.
const BIND_AGAIN: Duration = Duration::from_secs(5);
const BACKLOG: u32 = 1024;
/// A visitor that has vanished would keep its seat for ever.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_secs(120));

/// The task that accepts on each port, or why there is none.
#[derive(Default)]
pub(super) struct Published(Mutex<BTreeMap<u16, io::Result<AbortOnDropHandle<()>>>>);

impl Services {
    /// Follows the registry until the node begins to stop.
    pub(crate) async fn serve_published_ports(self: Arc<Self>) {
        let mut changes = self.actions.registry().changes_of_published_ports();
        let follow = async {
            loop {
                self.open_ports();
                timeout(BIND_AGAIN, changes.changed()).await.ok();
            }
        };
        tokio::select! {
            () = follow => {}
            () = self.context.lifecycle().shutdown_begun() => self.published.0.lock().clear(),
        }
    }

    /// Returns a warning for each of these ports that this node can't open.
    pub(crate) fn open_ports_for<'a>(self: &Arc<Self>, ports: impl Iterator<Item = &'a u16>) -> Vec<String> {
        let warning = |port: &u16| {
            self.open_ports();
            Some(problem(*port, self.published.0.lock().get(port)?.as_ref().err()?).to_string())
        };
        ports.filter_map(warning).collect()
    }

    pub(crate) fn port_problems(&self) -> Vec<Problem> {
        self.published.0.lock().iter().filter_map(|(port, open)| Some(problem(*port, open.as_ref().err()?))).collect()
    }

    fn open_ports(self: &Arc<Self>) {
        let Some(ingress) = self.context.config().listen.ingress else { return };
        let mut open = self.published.0.lock();
        let wanted = self.actions.registry().published_ports();
        open.retain(|port, listening| wanted.contains(port) && listening.is_ok());
        for port in wanted {
            open.entry(port).or_insert_with(|| {
                let listener = listen(SocketAddr::new(ingress.ip(), port))?;
                let services = self.clone();
                Ok(AbortOnDropHandle::new(tokio::spawn(async move {
                    tokio::select! {
                        () = services.context.lifecycle().shutdown_begun() => {}
                        () = services.accept_visitors(listener, port) => {}
                    }
                })))
            });
        }
    }

    async fn accept_visitors(self: &Arc<Self>, listener: TcpListener, port: u16) {
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let services = self.clone();
            self.context.lifecycle().for_one_call(async move {
                if let Err(why) = Box::pin(services.serve_visitor(stream, port)).await {
                    tracing::debug!(%from, port, why, "a connection to a published port is reset");
                }
            });
        }
    }

    async fn serve_visitor(self: &Arc<Self>, stream: TcpStream, port: u16) -> Result<(), String> {
        SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE).map_err(|error| error.to_string())?;
        let connection = Connection::new(stream).map_err(|error| error.to_string())?;
        let (action, endpoint) = self.actions.registry().published_at(port).ok_or("no service publishes it")?;
        let of_tenant = self.actions.tenants().get(&action.namespace).map(|tenant| tenant.visitor_seat());
        let _of_tenant = of_tenant.transpose().map_err(|refusal| refusal.to_string())?;
        let waiting = self.seats.take(&action.namespace).ok_or("the node has no room for more connections")?;
        let opened = self.connect(&action, endpoint, None).await.map_err(|error| error.to_string())?;
        drop((waiting, action));
        opened.attend(Box::new(connection)).await;
        Ok(())
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn problem(port: u16, error: &io::Error) -> Problem {
    Problem {
        found: format!("this node can't listen on the published port {port}: {error}"),
        mend: "free that port on its host, or publish another".to_owned(),
    }
}
