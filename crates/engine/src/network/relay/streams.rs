//! Relays TCP. A program's SYN is held until the server has answered, so its `connect` succeeds, fails or waits as on the host.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::{Flow, Relay, pump};

/// Each takes one of the host's ports.
const MOST_STREAMS: usize = 8192;
/// A program that still waits then repeats its SYN, which begins another attempt.
const CONNECT: Duration = Duration::from_secs(10);
/// Only a program that has given up takes so long to finish its handshake.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// The kernel ignores a refusal that comes before the program's `connect` has let go of its socket.
const REFUSE_AGAIN: Duration = Duration::from_millis(5);
/// The pause after a failed accept, which is most likely for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Streams {
    places: Semaphore,
    /// The flows whose SYN is held or has just passed, with the way to their tasks.
    opening: Mutex<HashMap<Flow, oneshot::Sender<TcpStream>>>,
}

impl Streams {
    pub(super) fn new() -> Self {
        Self { places: Semaphore::new(MOST_STREAMS), opening: Mutex::default() }
    }
}

impl Relay {
    pub(super) fn on_syn(self: &Arc<Self>, flow: Flow, syn: Vec<u8>) {
        self.streams.opening.lock().entry(flow).or_insert_with(|| {
            let (sender, accepted) = oneshot::channel();
            tokio::spawn(self.clone().relay_stream(flow, syn, accepted));
            sender
        });
    }

    pub(super) async fn accept_streams(&self, listener: &TcpListener) -> io::Result<()> {
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            if let Some(task) = self.streams.opening.lock().remove(&Flow { from, to: stream.local_addr()? }) {
                task.send(stream).ok();
            }
        }
    }

    async fn relay_stream(self: Arc<Self>, flow: Flow, syn: Vec<u8>, accepted: oneshot::Receiver<TcpStream>) {
        let connect = async {
            let place = self.streams.places.try_acquire().map_err(io::Error::other);
            let place =
                place.inspect_err(|_| self.remark(format!("a container may have {MOST_STREAMS} connections")))?;
            io::Result::Ok((place, TcpStream::connect(self.destination(flow.to)?).await?))
        };
        match timeout(CONNECT, connect).await {
            Ok(Ok((_place, server))) => {
                let upload = self.uploads.token();
                self.injector.send(flow.to, Some(syn));
                if let Ok(Ok(program)) = timeout(HANDSHAKE, accepted).await {
                    return pump::both_ways(program, server, upload).await;
                }
            }
            Ok(Err(error)) => {
                self.streams.opening.lock().remove(&flow);
                self.injector.send(flow.from, flow.refusal(&syn, &error));
                sleep(REFUSE_AGAIN).await;
                return self.injector.send(flow.from, flow.refusal(&syn, &error));
            }
            Err(_) => {}
        }
        self.streams.opening.lock().remove(&flow);
    }
}
