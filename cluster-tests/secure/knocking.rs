//! A stranger who repeats recorded traffic, and a decoy that serves as the control for what the stranger itself costs.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::Host;
use crate::support::SOON;
use crate::support::clients::StopWhenDropped;

const PERIOD: Duration = Duration::from_millis(1);

/// One knock is a connection with the ClientHello, and the datagram.
pub(crate) struct Stranger<'a> {
    at: SocketAddr,
    hello: &'a [u8],
    datagram: &'a [u8],
    pub(crate) knocks: usize,
    spent: Duration,
}

impl<'a> Stranger<'a> {
    pub(crate) fn new(at: SocketAddr, hello: &'a [u8], datagram: &'a [u8]) -> Self {
        Self { at, hello, datagram, knocks: 0, spent: Duration::ZERO }
    }

    pub(crate) fn knocks_per_second(&self) -> f64 {
        self.knocks as f64 / self.spent.as_secs_f64()
    }

    pub(crate) fn knock_during<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stopping = StopWhenDropped(&stop);
            scope.spawn(|| self.knock_while(|_| !stop.load(Ordering::Relaxed)));
            work()
        })
    }

    /// Keeps a fixed pace, however fast the answers come. `goes_on` gets the number of knocks so far.
    pub(crate) fn knock_while(&mut self, goes_on: impl Fn(u32) -> bool) {
        let (socket, began) = (UdpSocket::bind("0.0.0.0:0").unwrap(), Instant::now());
        for done in (0..).take_while(|done| goes_on(*done)) {
            socket.send_to(self.datagram, self.at).unwrap();
            let mut stream = TcpStream::connect_timeout(&self.at, SOON).unwrap();
            stream.set_read_timeout(Some(SOON)).unwrap();
            stream.write_all(self.hello).and_then(|()| stream.read_exact(&mut [0])).ok();
            drop(stream);
            self.knocks += 1;
            thread::sleep((PERIOD * (done + 1)).saturating_sub(began.elapsed()));
        }
        self.spent += began.elapsed();
    }
}

/// Opens a port on that host that discards connections and datagrams, until the test's process ends.
pub(crate) fn decoy(host: &Host) -> SocketAddr {
    let listener = host.inside(|| TcpListener::bind((host.ip, 0))).unwrap();
    let at = listener.local_addr().unwrap();
    let socket = host.inside(|| UdpSocket::bind(at)).unwrap();
    socket.set_nonblocking(true).unwrap();
    thread::spawn(move || {
        while listener.accept().is_ok() {
            socket.recv(&mut [0]).ok();
        }
    });
    at
}
