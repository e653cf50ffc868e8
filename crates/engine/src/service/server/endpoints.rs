//! Connects to a server's further ports, and to the members of a stack.
//!
//! A refusal there does not mean that the container has died: its other ports and members serve on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_types::ports::Endpoint;
use tokio::net::TcpStream;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

use super::{Place, Server, first_open, not_connected};
use crate::EngineError;
use crate::network::gateway::Station;
use crate::service::pool::Pool;

/// Such a port may come up after the main one, or its member may be starting again.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);

impl Server {
    pub(crate) fn set_stations(&self, stations: BTreeMap<String, Arc<Station>>) {
        self.stations.get_or_init(|| stations);
        self.set_place(Place { port: self.settings.port.unwrap_or_default(), door: None });
    }

    /// That of a member, or of the front. `None` unless it is a stack.
    pub(super) fn station(&self, member: Option<&str>) -> Option<&Arc<Station>> {
        let front = &self.settings.stack.as_ref()?.front;
        self.stations.get()?.get(member.unwrap_or(front))
    }

    pub(super) fn pool_of(&self, endpoint: &Endpoint) -> Arc<Pool> {
        self.other_pools.lock().entry(endpoint.clone()).or_insert_with(|| self.pool.like()).clone()
    }

    /// Connects to that port, or to the main one.
    pub(super) async fn reach(
        &self,
        ended: &SetOnce<String>,
        endpoint: Option<&Endpoint>,
    ) -> Result<TcpStream, EngineError> {
        let began = Instant::now();
        let of_front = self.settings.stack.as_ref().and_then(|_| self.settings.main_endpoint());
        loop {
            let (place, address) = self.destination(ended)?;
            let Some(endpoint) = endpoint.or(of_front.as_ref()) else {
                return self.dial(place, address).await.map_err(not_connected);
            };
            self.settings.check_endpoint(endpoint).map_err(EngineError::Closed)?;
            match self.try_port(place, endpoint).await {
                Some(stream) => return Ok(stream),
                None if began.elapsed() < PATIENCE => sleep(PAUSE).await,
                None => return Err(EngineError::Closed(format!("its port {endpoint} takes no connections"))),
            }
        }
    }

    async fn try_port(&self, place: &Place, endpoint: &Endpoint) -> Option<TcpStream> {
        if let Some(station) = self.station(endpoint.member.as_deref()) {
            // The bridge would leave a connection to a member that is down unanswered for seconds.
            station.is_up().then_some(())?;
            return self.dial(place, (station.address, endpoint.port).into()).await.ok();
        }
        // On the host's network, such a port may be anybody's.
        place.door.as_ref()?;
        let listeners = self.listeners(&Place { port: endpoint.port, ..place.clone() }, Vec::new).await.ok()?;
        // Never as localhost, whose clients a database may trust without a password.
        first_open(&listeners, |address| self.dial_as(place, address, true)).await.ok().map(|(_, stream)| stream)
    }
}
