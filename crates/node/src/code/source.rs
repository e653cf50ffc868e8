//! Both ends of `FetchCode`: a peer sends code in chunks, from the offset that it is asked for.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_proto::v1;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::timeout;
use tonic::Status;

use super::CodeFiles;
use crate::peers::Client;

const CHUNK_BYTES: usize = 128 << 10;
/// Each read goes to another thread and back, so it takes several chunks.
const READ_BYTES: u64 = 512 << 10;
/// A peer that sends no chunk for this long has failed. So each download needs 35 kbit/s.
const CHUNK_WAIT: Duration = Duration::from_secs(30);

pub(super) type Chunks = BoxStream<'static, Result<v1::CodeChunk, Status>>;

impl CodeFiles {
    /// Reads on demand, because many peers may fetch large code at once.
    pub(crate) fn serve(self: Arc<Self>, request: v1::FetchCodeRequest) -> Chunks {
        let chunks = stream::try_unfold(Some(request.offset), move |next: Option<u64>| {
            let (files, v1::FetchCodeRequest { hash, part, namespace, .. }) = (self.clone(), request.clone());
            async move {
                let Some(offset) = next else { return Ok(None) };
                let data = files.on_disk(move |files| match part.is_empty() {
                    true => files.store.chunk(&hash, offset, READ_BYTES),
                    false => files.bundles.chunk(&namespace, &part, offset, READ_BYTES),
                });
                let data =
                    data.await.ok().flatten().ok_or_else(|| Status::not_found("no code of that hash is here"))?;
                let next = (data.len() as u64 == READ_BYTES).then(|| offset + READ_BYTES);
                let chunks = (offset..).step_by(CHUNK_BYTES).zip(data.chunks(CHUNK_BYTES));
                let chunks = Vec::from_iter(
                    chunks.map(|(offset, chunk)| Ok(v1::CodeChunk { data: data.slice_ref(chunk), offset })),
                );
                Ok::<_, Status>(Some((stream::iter(chunks), next)))
            }
        });
        chunks.try_flatten().boxed()
    }
}

/// Sends the request when the first chunk is awaited.
pub(super) fn ask(mut client: Client, request: v1::FetchCodeRequest) -> Chunks {
    let answer = stream::once(async move { client.fetch_code(request).await.map(tonic::Response::into_inner) });
    answer.try_flatten().boxed()
}

/// The data of the next chunk, which has to begin at `offset`. It is empty at the end of the code.
pub(super) async fn next_chunk(chunks: &mut Chunks, offset: u64) -> Result<Bytes, Status> {
    let chunk = timeout(CHUNK_WAIT, chunks.next()).await;
    let chunk = chunk.map_err(|_| Status::deadline_exceeded("the peer has gone silent"))?.transpose()?;
    match chunk.filter(|chunk| !chunk.data.is_empty()) {
        Some(chunk) if chunk.offset == offset => Ok(chunk.data),
        Some(_) => Err(Status::data_loss("the peer has sent another part of the code")),
        None => Ok(Bytes::new()),
    }
}
