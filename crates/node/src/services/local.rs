//! Sends a request to one of this node's containers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_engine::EngineError;
use http::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::time::{sleep, timeout};

use super::pump::Tunnel;
use super::slot::Slot;
use super::sticky::begins_session;
use super::{Errand, Error, Offer, Rest, Sent, Services, gate};
use crate::containers::keeper_leases::NO_MAJORITY;

/// The pause before the next try at a container that takes no connection just now. The action's timeout ends the tries.
pub(super) const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// How long a request waits at a container that is frozen for want of its lease. That is enough after a partition has healed.
const LEASE_TIMEOUT: Duration = Duration::from_secs(3);

impl Services {
    pub(super) async fn send_local(&self, container: u64, offer: &Offer, slot: &mut Slot) -> Sent {
        let Some(local) = self.containers.get(container) else { return Ok(None) };
        let Some(service) = local.entry.service() else { return Err(Error::no_service()) };
        if local.lacks_lease() {
            match timeout(LEASE_TIMEOUT, Box::pin(self.containers.keeper_leases.await_valid(container))).await {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(_) => return Err(Error::NotRun(NO_MAJORITY.to_owned())),
            }
        }
        slot.enter(local.aborted.subscribe());
        slot.up_since = local.up_since();
        let moved = slot.moved();
        slot.runs_command = offer.exec().is_some();
        let head = async {
            offer.errand.check(&local.entry, offer.endpoint())?;
            if local.traffic.has_paused_servers() {
                Box::pin(self.containers.waker.wake_servers_of(&local)).await;
            }
            match &offer.errand {
                Errand::Request => {}
                Errand::Command(exec) => return Box::pin(self.exec_in(container, exec)).await,
                Errand::Connection { .. } => return Box::pin(self.connect_to(&local, offer.endpoint())).await,
            }
            let Some(engine) = self.containers.engine().services() else { return Ok(None) };
            if local.requests.fetch_add(1, Ordering::Relaxed) == 1 {
                Box::pin(self.containers.pager.end_first_request(container)).await;
            }
            let mut response = loop {
                let request = Request::from_parts(offer.head.clone(), offer.upload.lend(&moved));
                match engine.request(&local.id, request).await {
                    Ok(response) => break response,
                    Err(EngineError::Busy(_)) if offer.upload.is_intact() => sleep(BUSY_PAUSE).await,
                    Err(EngineError::Refused(_) | EngineError::Away(_) | EngineError::Unknown(_))
                        if offer.upload.is_intact() =>
                    {
                        local.note_refusal();
                        return Ok(None);
                    }
                    Err(EngineError::Closed(why)) => return Err(Error::NotRun(why)),
                    Err(EngineError::Died(_)) => return Err(Error::Failed("its container ended".to_owned())),
                    Err(error) => return Err(Error::Failed(error.to_string())),
                }
            };
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Ok(Some(response.map(Rest::Body)));
            }
            if !offer.may_upgrade() {
                return Err(Error::unasked_upgrade());
            }
            let connection =
                hyper::upgrade::on(&mut response).await.map_err(|error| Error::Failed(error.to_string()))?;
            Ok(Some(response.map(|_| Rest::Tunnel(Tunnel::of(Box::new(TokioIo::new(connection)))))))
        };
        let head = async {
            match (head.await?, local.gate()) {
                (Some(response), Some(gate)) => gate::response(response, gate).await.map(Some),
                (response, _) => Ok(response),
            }
        };
        let stalled_before = local.memory_use.stalled();
        let expiry = |length| local.memory_use.call_timeout(length).expiry();
        let mut sent = slot.until_head(Duration::from_millis(local.entry.limits.timeout), expiry, head).await;
        if let Err(Error::Timeout { stalled, .. }) = &mut sent {
            *stalled = local.memory_use.stalled() - stalled_before;
        }
        match &sent {
            Ok(Some(response)) if service.sticky != Some(false) && begins_session(response.headers()) => {
                self.context.step(Input::SessionBegan { container });
            }
            Err(Error::Failed(_)) if local.is_interrupted() => return Err(Error::NodeGone),
            Err(_) if offer.upload.failure().is_some() => slot.blame_caller(),
            _ => {}
        }
        let sent = self.seat_stream(&local.entry.namespace, sent, slot);
        if let (Ok(Some(_)), Errand::Connection { client }) = (&sent, &offer.errand) {
            slot.attachment = Some(local.traffic.attach(client.clone(), &self.context));
        }
        sent
    }
}
