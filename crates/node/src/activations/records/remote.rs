//! How nodes ask each other for records: proto/embermesh/v1/mesh.proto, `Records`.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use embermesh_core::NodeId;
use embermesh_host::blocking::aside_if_large;
use embermesh_proto::v1;
use embermesh_proto::v1::records_request::Wanted as Message;
use embermesh_store::{ActivationFilter, MAX_LIST_BYTES};
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio::time::timeout;
use tonic::Status;

use super::local::{Found, Wanted};
use super::merging::MOST_PAGE;
use super::{RECORD_PATIENCE, Records};
use crate::peers::{Client, convert, reply_within};

const PIECE_BYTES: usize = 1 << 20;

/// The streamed response to a peer.
pub(crate) type Pieces = BoxStream<'static, Result<v1::RecordsPiece, Status>>;

impl Records {
    /// Answers a peer's query from local records only.
    pub(crate) async fn records_for_peer(self: &Arc<Self>, request: v1::RecordsRequest) -> Result<Pieces, Status> {
        let namespace = request.namespace;
        let wanted = wanted(request.wanted.ok_or_else(|| convert::missing("wanted"))?)?;
        let turn = self.turns.for_peers().await?;
        let records = self.clone();
        let answer = async move {
            let found =
                records.records_here(&namespace, wanted).await.map_err(|e| Status::unavailable(e.to_string()))?;
            let written = records.context.lifecycle().blocking().run(move || serde_json::to_vec(&found)).await;
            drop(turn);
            let json = written.map_err(|e| Status::unavailable(e.to_string()))?;
            json.map(Bytes::from).map_err(|e| Status::unknown(e.to_string()))
        };
        Ok(stream::once(answer).flat_map(|json| stream::iter(pieces(json))).boxed())
    }

    /// Queries a peer's records. Returns `None` on an error or a timeout.
    pub(super) async fn ask_for_records(
        &self,
        (peer, mut client): (NodeId, Client),
        namespace: &str,
        wanted: Wanted,
        patience: Duration,
    ) -> Option<Found> {
        let message = v1::RecordsRequest { namespace: namespace.to_owned(), wanted: Some(message(wanted)) };
        let answer = async {
            let late = |_| Status::deadline_exceeded("the peer did not answer in time");
            let mut pieces = reply_within(patience, client.records(message)).await?;
            let mut json = BytesMut::new();
            // Like this node, the peer may wait for records that are still being written.
            while let Some(piece) = timeout(RECORD_PATIENCE + patience, pieces.message()).await.map_err(late)?? {
                if json.len() + piece.json.len() > MAX_LIST_BYTES {
                    return Err(Status::out_of_range("the peer's answer is too large"));
                }
                json.extend_from_slice(&piece.json);
            }
            aside_if_large(json.len(), || serde_json::from_slice(&json))
                .map_err(|error| Status::data_loss(error.to_string()))
        };
        match answer.await {
            Ok(found) => Some(found),
            Err(status) => {
                tracing::debug!(peer = %peer, reason = status.message(), "a peer's activation record query failed");
                None
            }
        }
    }
}

fn pieces(json: Result<Bytes, Status>) -> Vec<Result<v1::RecordsPiece, Status>> {
    let mut rest = match json {
        Ok(json) => json,
        Err(status) => return vec![Err(status)],
    };
    let mut pieces = Vec::new();
    while !rest.is_empty() {
        let json = rest.split_to(rest.len().min(PIECE_BYTES));
        pieces.push(Ok(v1::RecordsPiece { json }));
    }
    pieces
}

fn message(wanted: Wanted) -> Message {
    let filter = |filter: &ActivationFilter| v1::RecordsFilter {
        name: filter.name.clone().unwrap_or_default(),
        since_ms: filter.since_ms,
        upto_ms: filter.upto_ms,
    };
    match wanted {
        Wanted::Record(id) => Message::ActivationId(id.0.to_be_bytes().to_vec()),
        Wanted::RunningTick(id) => Message::RunningTick(id.0.to_be_bytes().to_vec()),
        Wanted::Count(counted) if counted.failed => Message::FailedCount(filter(&counted)),
        Wanted::Count(counted) => Message::Count(filter(&counted)),
        Wanted::Page { filter: asked, unfinished } => {
            let (skip, limit) = (asked.skip as u64, u32::try_from(asked.limit).unwrap_or(u32::MAX));
            let page = v1::RecordsPage { filter: Some(filter(&asked)), skip, limit, unfinished };
            if asked.failed { Message::FailedPage(page) } else { Message::Page(page) }
        }
    }
}

fn wanted(message: Message) -> Result<Wanted, Status> {
    let failed = matches!(message, Message::FailedPage(_) | Message::FailedCount(_));
    let filter = |filter: v1::RecordsFilter, skip: u64, limit: usize| ActivationFilter {
        failed,
        name: Some(filter.name).filter(|name| !name.is_empty()),
        since_ms: filter.since_ms,
        upto_ms: filter.upto_ms,
        skip: usize::try_from(skip).unwrap_or(usize::MAX),
        limit,
        descending: true,
    };
    Ok(match message {
        Message::ActivationId(id) => Wanted::Record(convert::activation_id(&id)?),
        Message::RunningTick(id) => Wanted::RunningTick(convert::activation_id(&id)?),
        Message::Count(counted) | Message::FailedCount(counted) => Wanted::Count(filter(counted, 0, 0)),
        Message::Page(page) | Message::FailedPage(page) => {
            let limit = page.limit as usize;
            // Reject instead of truncating: the caller would take a short page for the end of the list.
            if limit > MOST_PAGE {
                return Err(convert::bad("page.limit", "1000 at most"));
            }
            let filter = filter(page.filter.unwrap_or_default(), page.skip, limit);
            Wanted::Page { filter, unfinished: page.unfinished }
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_core::ActivationId;

    use super::*;

    #[test]
    fn what_is_wanted_comes_over_the_wire_as_it_was_asked() {
        let filter = ActivationFilter {
            name: Some("hello".to_owned()),
            failed: true,
            since_ms: Some(0),
            upto_ms: Some(u64::MAX),
            limit: 1_000,
            skip: 7,
            descending: true,
        };
        let counted = ActivationFilter { skip: 0, limit: 0, ..ActivationFilter::default() };
        for asked in [
            Wanted::Record(ActivationId(u128::MAX - 5)),
            Wanted::Page { filter: filter.clone(), unfinished: true },
            Wanted::Count(counted),
            Wanted::RunningTick(ActivationId(7)),
        ] {
            assert_eq!(wanted(message(asked.clone())).unwrap(), asked);
        }
        let too_many = Wanted::Page { filter: ActivationFilter { limit: 1_001, ..filter }, unfinished: false };
        assert!(wanted(message(too_many)).unwrap_err().message().contains("1000"));
    }

    #[test]
    fn a_large_answer_travels_in_pieces() {
        let json = Bytes::from(vec![b'7'; 2 * PIECE_BYTES + 1]);
        let sent = pieces(Ok(json.clone()));
        let lengths: Vec<_> = sent.iter().map(|piece| piece.as_ref().unwrap().json.len()).collect();
        assert_eq!(lengths, [PIECE_BYTES, PIECE_BYTES, 1]);
    }
}
