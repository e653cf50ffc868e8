//! The protocol between proxy and launcher: JSON lines over one socket. Concurrent calls are matched by id.
//!
//! ```text
//! -> {"id":0,"prepare":{}}
//! <- {"id":0,"status":200,"body":{}}             the launcher waits for its code
//! -> {"id":1,"init":{"home","source","compile_cache","path_files","main","env","concurrency","max_result_bytes"}}
//! <- {"id":1,"status":200|502,"body":{…}}
//! -> {"id":7,"run":{the /run request}}
//! <- {"id":7,"status":200|502|507,"body":{…}}    all that the run printed is written
//! <- {"id":7,"status":400,"body":{…}}            the request can't be read
//! ```
//!
//! The launcher exits when the socket closes.

use std::collections::HashMap;
use std::fmt::NumBuffer;
use std::io;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use embermesh_http::UnixSocket;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

use super::actionloop::one_line;
use super::line_buffer::{Line, LineBuffer};
use crate::contract::max_result_bytes;

/// Holds the envelope of a result, and an error however small results have to be.
const SPARE_BYTES: usize = 1 << 20;
const CHUNK_BYTES: usize = 16 * 1024;

/// The calls in progress, whose number the gate bounds.
#[derive(Debug, Default)]
struct Waiting {
    by_id: HashMap<u64, oneshot::Sender<Reply>>,
    /// Their messages that have not been written. Those that arrive together share a write.
    unsent: Vec<u8>,
}

/// A launcher's answer.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) body: Bytes,
}

#[derive(Debug, Clone)]
pub(super) struct Channel {
    has_unsent: Arc<Notify>,
    /// `None` once the channel is closed.
    waiting: Arc<Mutex<Option<Waiting>>>,
    next: Arc<AtomicU64>,
}

impl Channel {
    /// Spawns the task that writes and reads. It calls `before_replies` after each read, and returns the reason when the
    /// socket closes or fails.
    pub(super) fn open(
        socket: StdUnixStream,
        before_replies: impl Fn() + Send + 'static,
    ) -> io::Result<(Self, JoinHandle<String>)> {
        socket.set_nonblocking(true)?;
        let socket = UnixSocket::new(UnixStream::from_std(socket)?)?;
        let channel = Self {
            has_unsent: Arc::default(),
            waiting: Arc::new(Mutex::new(Some(Waiting::default()))),
            next: Arc::default(),
        };
        let listening = tokio::spawn(channel.clone().drive(socket, before_replies));
        Ok((channel, listening))
    }

    /// The number of the next call.
    pub(super) fn number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends `body` under `name` and waits for the reply. Returns `None` if the launcher exits first.
    pub(super) async fn call(&self, id: u64, name: &str, body: &[u8]) -> Option<Reply> {
        let (sender, reply) = oneshot::channel();
        self.with_waiting(|Waiting { by_id, unsent }| {
            by_id.insert(id, sender);
            unsent.reserve(body.len() + 48);
            for part in [r#"{"id":"#, id.format_into(&mut NumBuffer::new()), ",\"", name, "\":"] {
                unsent.extend_from_slice(part.as_bytes());
            }
            unsent.extend(body.iter().map(one_line));
            unsent.extend_from_slice(b"}\n");
        })?;
        self.has_unsent.notify_one();
        reply.await.ok()
    }

    /// Fails all pending and future calls.
    pub(super) fn close(&self) {
        self.waiting.lock().take();
    }

    async fn drive(self, socket: UnixSocket, before_replies: impl Fn()) -> String {
        let (reader, mut writer) = tokio::io::split(socket);
        let writing = async {
            loop {
                self.has_unsent.notified().await;
                let unsent = self.with_waiting(|waiting| std::mem::take(&mut waiting.unsent));
                // A failed write is detected as the launcher's exit.
                writer.write_all(&unsent.unwrap_or_default()).await.ok();
            }
        };
        tokio::select! {
            biased;
            never = writing => never,
            reason = self.listen(reader, before_replies) => reason,
        }
    }

    async fn listen(&self, mut reader: impl AsyncReadExt + Unpin, before_replies: impl Fn()) -> String {
        let mut buffer = LineBuffer::new(max_result_bytes() + SPARE_BYTES);
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            match reader.read(&mut chunk).await {
                Ok(0) => return "it closed its channel".to_owned(),
                Ok(bytes) => buffer.push(&chunk[..bytes]),
                Err(e) => return format!("its channel broke: {e}"),
            }
            before_replies();
            while let Some(line) = buffer.next() {
                if let Err(reason) = self.deliver(line) {
                    return reason;
                }
            }
        }
    }

    fn deliver(&self, line: Line) -> Result<(), String> {
        let line = match line {
            Line::Text(line) => Bytes::from(line),
            Line::TooLong(bytes) => return Err(format!("it wrote {bytes} bytes on its channel in one line")),
        };
        let message: Message<'_> =
            serde_json::from_slice(&line).map_err(|e| format!("it wrote rubbish on its channel: {e}"))?;
        let reply = Reply { status: message.status, body: line.slice_ref(message.body.get().as_bytes()) };
        if let Some(Some(sender)) = self.with_waiting(|waiting| waiting.by_id.remove(&message.id)) {
            let _ = sender.send(reply);
        }
        Ok(())
    }

    fn with_waiting<T>(&self, f: impl FnOnce(&mut Waiting) -> T) -> Option<T> {
        self.waiting.lock().as_mut().map(f)
    }
}

#[derive(Deserialize)]
struct Message<'a> {
    id: u64,
    status: u16,
    #[serde(borrow)]
    body: &'a RawValue,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{BufRead, BufReader, Write};

    use super::*;

    #[tokio::test]
    async fn answers_find_their_callers_in_whatever_order_they_come() {
        let (ours, theirs) = StdUnixStream::pair().unwrap();
        let (channel, _listening) = Channel::open(ours, || ()).unwrap();
        let launcher = std::thread::spawn(move || {
            let mut lines = BufReader::new(theirs.try_clone().unwrap()).lines();
            let first = lines.next().unwrap().unwrap();
            let second = lines.next().unwrap().unwrap();
            assert_eq!(first, r#"{"id":0,"run":{ "a":1}}"#, "a request is one line");
            assert!(second.starts_with(r#"{"id":1,"#));
            for id in [1, 0] {
                writeln!(&theirs, r#"{{"id":{id},"status":20{id},"body":{{"id":{id}}}}}"#).unwrap();
            }
        });
        let (first, second) = tokio::join!(channel.call(0, "run", b"{\n\"a\":1}"), channel.call(1, "run", b"{}"));
        assert_eq!(&first.unwrap().body[..], br#"{"id":0}"#);
        assert_eq!(second.unwrap().status, 201);
        launcher.join().unwrap();
    }

    #[tokio::test]
    async fn the_end_of_the_channel_is_told_to_those_who_wait_and_those_who_come_later() {
        let (ours, theirs) = StdUnixStream::pair().unwrap();
        let (channel, listening) = Channel::open(ours, || ()).unwrap();
        drop(theirs);
        assert_eq!(listening.await.unwrap(), "it closed its channel");
        let waiting = channel.clone();
        let call = tokio::spawn(async move { waiting.call(0, "run", b"{}").await.is_none() });
        tokio::task::yield_now().await;
        channel.close();
        assert!(call.await.unwrap());
        assert!(channel.call(1, "run", b"{}").await.is_none());
    }
}
