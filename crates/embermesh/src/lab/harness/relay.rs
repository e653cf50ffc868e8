//! A proxy in front of Docker's socket. It makes the engine hang, slow down or disappear for one client only.
//!
//! This file uses only `std`, because the Docker tests of `embermesh-engine` include it by path.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Dropping the relay stops it.
#[derive(Debug)]
pub struct Relay {
    path: PathBuf,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    resumed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Both sockets of each open connection.
    connections: BTreeMap<u64, Arc<[UnixStream; 2]>>,
    stopped: bool,
    stalled: bool,
    delay: Duration,
    held_bytes: u64,
}

impl Relay {
    /// Listens at `path` and forwards each connection to the socket `engine`.
    pub fn start(path: &Path, engine: &Path) -> io::Result<Self> {
        let listener = UnixListener::bind(path)?;
        let relay = Self { path: path.to_owned(), shared: Arc::default() };
        let (shared, engine) = (relay.shared.clone(), engine.to_owned());
        thread::spawn(move || shared.serve(&listener, &engine));
        Ok(relay)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Imitates a hanging engine: connections are accepted and stay open, but no byte passes.
    pub fn stall(&self) {
        let mut state = self.shared.state.lock();
        if !state.stalled {
            (state.stalled, state.held_bytes) = (true, 0);
        }
    }

    pub fn resume(&self) {
        self.shared.state.lock().stalled = false;
        self.shared.resumed.notify_all();
    }

    /// The bytes that had to wait during the latest stall.
    pub fn held_bytes(&self) -> u64 {
        self.shared.state.lock().held_bytes
    }

    /// Delays each chunk from now on.
    pub fn slow_down(&self, delay: Duration) {
        self.shared.state.lock().delay = delay;
    }

    /// Imitates an engine that exits: all connections break and the socket disappears. Returns the socket's path.
    pub fn stop(self) -> PathBuf {
        self.path.clone()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.stopped = true;
        for socket in state.connections.values().flat_map(|sockets| sockets.iter()) {
            socket.shutdown(Shutdown::Both).ok();
        }
        drop(state);
        self.resume();
        // This connection wakes the accepting thread, which then exits.
        UnixStream::connect(&self.path).ok();
        std::fs::remove_file(&self.path).ok();
    }
}

impl Shared {
    fn serve(self: Arc<Self>, listener: &UnixListener, engine: &Path) {
        for (n, client) in (0..).zip(listener.incoming().map_while(Result::ok)) {
            let upstream = UnixStream::connect(engine);
            let mut state = self.state.lock();
            if state.stopped {
                return;
            }
            // If the engine refuses, the client's connection is closed.
            let Ok(upstream) = upstream else { continue };
            let (sockets, shared) = (Arc::new([client, upstream]), self.clone());
            state.connections.insert(n, sockets.clone());
            thread::spawn(move || {
                let [client, upstream] = &*sockets;
                thread::scope(|scope| {
                    scope.spawn(|| shared.copy(upstream, client));
                    shared.copy(client, upstream);
                });
                shared.state.lock().connections.remove(&n);
            });
        }
    }

    fn copy(&self, mut from: &UnixStream, mut to: &UnixStream) {
        let mut chunk = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut chunk) {
            self.hold_back(count);
            if to.write_all(&chunk[..count]).is_err() {
                // The reader is gone, so the writer must get an error too.
                from.shutdown(Shutdown::Both).ok();
            }
        }
        to.shutdown(Shutdown::Write).ok();
    }

    /// Blocks until a chunk of this size may pass.
    fn hold_back(&self, bytes: usize) {
        let delay = self.state.lock().delay;
        thread::sleep(delay);
        let mut state = self.state.lock();
        if state.stalled {
            state.held_bytes += bytes as u64;
        }
        self.resumed.wait_while(&mut state, |state| state.stalled);
    }
}
