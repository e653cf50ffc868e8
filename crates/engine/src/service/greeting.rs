//! Asks the server on a well-known port whether it takes clients yet. PostgreSQL and Redis listen while they recover their
//! data, and turn clients away meanwhile. Any other answer counts as ready, unless the server has the files of its data open.

use std::fs::{self, DirEntry};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Another server on such a port may wait for a longer message.
const PATIENCE: Duration = Duration::from_secs(2);
/// A server that loads several files has none open for a moment.
const BETWEEN_FILES: Duration = Duration::from_millis(10);

struct Greeting {
    port: u16,
    question: &'static [u8],
    /// Part of the answer while it is not ready.
    refusal: &'static [u8],
    /// Parts of the names of the files that it loads. Redis asks for a password before it tells anything else, and no command
    /// that needs none is refused while it loads.
    data_files: &'static [&'static str],
}

const GREETINGS: [Greeting; 2] = [
    // A StartupMessage, as `pg_isready` sends it, and the code of `cannot_connect_now`.
    Greeting {
        port: 5432,
        question: b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0",
        refusal: b"\0C57P03\0",
        data_files: &[],
    },
    Greeting { port: 6379, question: b"*1\r\n$4\r\nPING\r\n", refusal: b"-LOADING", data_files: &[".rdb", ".aof"] },
];

/// `processes` may block.
pub(super) async fn is_refused(
    port: u16,
    mut stream: TcpStream,
    processes: impl Fn() -> Vec<i32> + Send + 'static,
) -> bool {
    let Some(Greeting { question, refusal, data_files, .. }) = GREETINGS.iter().find(|it| it.port == port) else {
        return false;
    };
    let mut answer = Vec::with_capacity(1024);
    let ask = async {
        stream.write_all(question).await?;
        stream.read_buf(&mut answer).await?;
        // A close with unread bytes would be a reset, of which the server's log complains.
        stream.shutdown().await?;
        (&mut stream).take(1024).read_to_end(&mut answer).await
    };
    timeout(PATIENCE, ask).await.ok();
    if answer.windows(refusal.len()).any(|part| part == *refusal) {
        return true;
    }
    if data_files.is_empty() || answer.starts_with(b"+PONG") {
        return false;
    }
    let data_files = *data_files;
    let look_twice = move || {
        if reads_any(&processes(), data_files) {
            return true;
        }
        std::thread::sleep(BETWEEN_FILES);
        reads_any(&processes(), data_files)
    };
    spawn_blocking(look_twice).await.unwrap_or(false)
}

/// Whether one of the processes has such a file open only for reading. False for those that this user may not inspect.
fn reads_any(processes: &[i32], data_files: &[&str]) -> bool {
    let is_loaded = |descriptor: &DirEntry| {
        let path = descriptor.path().read_link().unwrap_or_default();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // The link has the mode in which the file was opened.
        data_files.iter().any(|part| name.contains(part))
            && descriptor.metadata().is_ok_and(|link| link.permissions().mode() & 0o200 == 0)
    };
    let tables = processes.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
    tables.flatten().flatten().any(|descriptor| is_loaded(&descriptor))
}
