//! Records when Docker was unresponsive, so that tests can verify an agent's claim of an outage.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};

pub(crate) const SOCKET: &str = "/var/run/docker.sock";
const ASK_EVERY: Duration = Duration::from_millis(100);
/// As long as an agent waits for a ping.
const PATIENCE: Duration = Duration::from_secs(2);
/// Half of `PATIENCE`, because this process and an agent ping at different moments.
const SILENT_MS: u64 = 1_000;
/// An agent may notice the end of an outage this late, because it retries after up to 2 s.
const LATE_MS: u64 = 3_000;

/// Times are Unix milliseconds.
struct Heard {
    last_ms: u64,
    silences: Vec<(u64, u64)>,
}

static HEARD: Mutex<Option<Heard>> = Mutex::new(None);

/// Pings Docker until this process exits. A stalled machine also counts as an outage.
pub(crate) fn listen() {
    let mut first = heard();
    if first.is_some() {
        return;
    }
    *first = Some(Heard { last_ms: now_ms(), silences: Vec::new() });
    drop(first);
    thread::spawn(|| {
        loop {
            if ping().is_ok_and(|well| well)
                && let Some(heard) = &mut *heard()
            {
                let now = now_ms();
                if now.saturating_sub(heard.last_ms) >= SILENT_MS {
                    heard.silences.push((heard.last_ms, now));
                }
                heard.last_ms = now;
            }
            thread::sleep(ASK_EVERY);
        }
    });
}

/// Whether an outage, extended by `LATE_MS`, overlaps this interval.
pub(crate) fn between(from_ms: u64, to_ms: u64) -> bool {
    let heard = heard();
    let Some(heard) = &*heard else { return false };
    let unbroken = (heard.last_ms, now_ms());
    let met = |(from, to): &(u64, u64)| *from <= to_ms && from_ms <= to + LATE_MS;
    heard.silences.iter().any(met) || unbroken.1.saturating_sub(unbroken.0) >= SILENT_MS && met(&unbroken)
}

fn ping() -> io::Result<bool> {
    let mut stream = UnixStream::connect(SOCKET)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(b"GET /_ping HTTP/1.0\r\n\r\n")?;
    let mut status = [0; "HTTP/1.0 200".len()];
    stream.read_exact(&mut status)?;
    Ok(status.ends_with(b"200"))
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn heard() -> MutexGuard<'static, Option<Heard>> {
    HEARD.lock()
}
