//! The node's end of `$EMBERMESH_BUSY`. A program connects, reads a line feed, works, and closes.
//!
//! If its container retires meanwhile, the program gets a line with the seconds that it has left.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Containers;
use crate::context::Context;

/// Further connections of a container wait for their grant until one of these closes.
const MOST_CONNECTIONS: usize = 64;
/// A program has nothing to say. So much is ignored, and more ends the connection.
const MOST_IGNORED_BYTES: u64 = 4096;
/// A closed connection keeps its place for so long, which bounds the steps that a program can cause.
const REST: Duration = Duration::from_millis(50);

/// Each change is a grant. It has the seconds left, if the container retires.
pub(super) type Grants = watch::Sender<Option<u64>>;

impl Containers {
    /// Returns where the engine puts the container's socket, which is then served for as long as `grants` lives.
    pub(super) fn serve_busy_socket(&self, container: u64, grants: &Grants) -> mpsc::Sender<UnixListener> {
        let (sender, mut receiver) = mpsc::channel(1);
        let context = self.context.clone();
        let mut life = grants.subscribe();
        let grants = grants.subscribe();
        self.context.lifecycle().until_stopped(async move {
            let Some(listener) = receiver.recv().await else { return };
            tokio::select! {
                () = accept(listener, container, grants, context) => {}
                () = async { while life.changed().await.is_ok() {} } => {}
            }
        });
        sender
    }

    pub(crate) fn grant_busy(&self, container: u64, ends_in_us: Option<u64>) {
        if let Some(local) = self.get(container) {
            if ends_in_us.is_some() {
                local.traffic.retire();
            }
            // The outputs of two steps may come in either order.
            let seconds = ends_in_us.map(|us| Duration::from_micros(us).as_secs());
            local.grants.send_modify(|left| *left = left.iter().copied().chain(seconds).min());
        }
    }
}

async fn accept(listener: UnixListener, container: u64, grants: watch::Receiver<Option<u64>>, context: Arc<Context>) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= MOST_CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            sleep(REST).await;
            continue;
        };
        let mut grants = grants.clone();
        grants.mark_unchanged();
        let context = context.clone();
        connections.spawn(async move {
            context.step(Input::BusyBegan { container });
            hold(stream, grants).await;
            context.step(Input::BusyEnded { container });
            sleep(REST).await;
        });
    }
}

/// Returns when the program has closed the connection.
async fn hold(mut stream: UnixStream, mut grants: watch::Receiver<Option<u64>>) {
    let (reader, mut writer) = stream.split();
    let tell = async {
        let mut told = None;
        while grants.changed().await.is_ok() {
            let left = *grants.borrow_and_update();
            let before = told.replace(left);
            if before.is_none() {
                writer.write_all(b"\n").await?;
            }
            if let Some(seconds) = left.filter(|_| before != told) {
                writer.write_all(format!("{seconds}\n").as_bytes()).await?;
            }
        }
        io::Result::Ok(())
    };
    tokio::select! {
        _ = tell => {}
        _ = async { reader.take(MOST_IGNORED_BYTES).read_to_end(&mut Vec::new()).await } => {}
    }
}
