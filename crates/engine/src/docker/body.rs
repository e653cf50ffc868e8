//! Streams what a blocking writer produces to the engine, in bounded memory.

use std::io::{self, BufWriter, Write};

use bytes::Bytes;
use futures::Stream;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

const CHUNK_BYTES: usize = 1 << 20;
const CHUNKS: usize = 4;

/// A request's body, and the writer's own error. That has arrived by the time the body breaks off.
pub(super) fn written_by(
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> (impl Stream<Item = io::Result<Bytes>>, oneshot::Receiver<io::Error>) {
    let ((chunks, body), (failed, failure)) = (mpsc::channel(CHUNKS), oneshot::channel());
    tokio::task::spawn_blocking(move || {
        let mut to = BufWriter::with_capacity(CHUNK_BYTES, Chunks(chunks.clone()));
        if let Err(error) = write(&mut to).and_then(|()| to.flush())
            && !chunks.is_closed()
        {
            let broken = io::Error::other(error.to_string());
            failed.send(error).ok();
            // The engine must not take half an archive for a whole one.
            chunks.blocking_send(Err(broken)).ok();
        }
    });
    (ReceiverStream::new(body), failure)
}

struct Chunks(mpsc::Sender<io::Result<Bytes>>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
