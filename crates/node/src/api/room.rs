//! Bounds the memory of large bodies that clients send or are slow to read. A small body never waits for room.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::error::ApiError;
use crate::tenants::shared_room::{SharedRoom, Taken};

/// A body of this size needs no room: the number of connections bounds its memory.
pub(super) const FREE_BYTES: u64 = 1 << 20;
/// How long a request waits for room, unread.
const REQUEST_PATIENCE: Duration = Duration::from_secs(30);
/// How long a response is sent without room.
const RESPONSE_PATIENCE: Duration = Duration::from_secs(5);

/// One for the bodies of calls, from their first byte to the call's end, and one for responses on their way.
#[derive(Debug)]
pub(crate) struct Rooms {
    calls: SharedRoom,
    responses: Arc<Semaphore>,
    call_bytes: u64,
    response_bytes: u64,
}

/// The room of one request's body, which is taken once the body turns out to be large.
#[derive(Debug)]
pub(super) enum Booking<'r> {
    /// The route has a bound of its own.
    Needless,
    /// With the call's namespace.
    Open(&'r Rooms, &'r str),
    /// A limit on bytes can't count a body of unknown size before it is read, so a namespace's large ones are read in turn.
    InTurn(&'r Rooms, &'r str, Arc<Semaphore>),
    Taken {
        room: Taken,
        _turn: Option<OwnedSemaphorePermit>,
    },
}

impl Rooms {
    /// Journaled calls may fill half of the queue, and its last eighth is for small calls. Large calls get the rest.
    pub(crate) fn beside_queue(queue_bytes: u64) -> Self {
        let [call_bytes, response_bytes] =
            [queue_bytes / 8 * 3, queue_bytes].map(|bytes| bytes.clamp(1, u32::MAX.into()));
        // By default, what one namespace leaves holds the largest body.
        let calls = SharedRoom::new(call_bytes as u32, (call_bytes - call_bytes / 8) as u32);
        Self { calls, responses: Arc::new(Semaphore::new(response_bytes as usize)), call_bytes, response_bytes }
    }

    /// Holds room for a response that is being sent. Ends if there is none in time, because slow clients have it all.
    pub(super) async fn lacks_room_for_response(&self, bytes: u64) {
        if let Some(_room) = take(&self.responses, bytes.min(self.response_bytes), RESPONSE_PATIENCE).await {
            std::future::pending().await
        }
    }
}

async fn take(room: &Arc<Semaphore>, bytes: u64, patience: Duration) -> Option<OwnedSemaphorePermit> {
    timeout(patience, room.clone().acquire_many_owned(bytes as u32)).await.ok()?.ok()
}

impl Booking<'_> {
    /// How many of `max_bytes` may be read without [`Booking::take`].
    pub(super) fn allows(&self, max_bytes: u64) -> u64 {
        if matches!(self, Self::Open(..) | Self::InTurn(..)) { max_bytes.min(FREE_BYTES) } else { max_bytes }
    }

    /// Waits for room, once. `bytes` has to cover all that the body may become.
    pub(super) async fn take(&mut self, bytes: u64) -> Result<(), ApiError> {
        let (Self::Open(rooms, namespace) | Self::InTurn(rooms, namespace, _)) = *self else { return Ok(()) };
        let no_room = || ApiError::NoRoom { room_bytes: rooms.call_bytes };
        let _turn = match self {
            Self::InTurn(.., turns) => Some(take(turns, 1, REQUEST_PATIENCE).await.ok_or_else(no_room)?),
            _ => None,
        };
        let room = rooms.calls.take(namespace, bytes, REQUEST_PATIENCE).await.ok_or_else(no_room)?;
        *self = Self::Taken { room, _turn };
        Ok(())
    }

    /// The room for a call with parameters of `bytes`. Gives back what a body of unknown length has not needed.
    pub(super) fn into_room(self, bytes: usize) -> Option<Taken> {
        let Self::Taken { mut room, .. } = self else { return None };
        room.shrink_to(bytes);
        Some(room)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_body_keeps_only_the_room_that_it_has_turned_out_to_need() {
        let rooms = Rooms::beside_queue(80);
        let [mut chunked, mut next] = [Booking::Open(&rooms, "lab"), Booking::Open(&rooms, "lab")];
        assert!(chunked.take(100).await.is_ok() && next.take(1).await.is_err());
        let _room = chunked.into_room(10);
        assert!(next.take(18).await.is_err() && next.take(17).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_limited_namespace_has_room_for_one_body_of_unknown_size_at_a_time() {
        let (rooms, turns) = (Rooms::beside_queue(80), Arc::new(Semaphore::new(1)));
        let [mut first, mut next] = [(); 2].map(|()| Booking::InTurn(&rooms, "lab", turns.clone()));
        assert!(first.take(10).await.is_ok() && next.take(10).await.is_err());
        let _room = first.into_room(10);
        assert!(next.take(10).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_is_given_up_only_while_others_keep_its_room() {
        let rooms = Rooms::beside_queue(8);
        let mut first = Box::pin(rooms.lacks_room_for_response(100));
        assert!(poll!(&mut first).is_pending());
        rooms.lacks_room_for_response(1).await;
        let mut next = pin!(rooms.lacks_room_for_response(1));
        assert!(poll!(&mut next).is_pending());
        drop(first);
        assert!(timeout(10 * RESPONSE_PATIENCE, next).await.is_err());
    }
}
