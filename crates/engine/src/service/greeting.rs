//! Asks the server on a well-known port whether it takes clients yet. PostgreSQL and Redis listen while they recover their
//! data, and turn clients away meanwhile. Any other answer counts as ready.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Another server on such a port may wait for a longer message.
const PATIENCE: Duration = Duration::from_secs(2);

struct Greeting {
    port: u16,
    question: &'static [u8],
    /// Part of the answer while it is not ready.
    refusal: &'static [u8],
}

const GREETINGS: [Greeting; 2] = [
    // A StartupMessage, as `pg_isready` sends it, and the code of `cannot_connect_now`.
    Greeting { port: 5432, question: b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0", refusal: b"\0C57P03\0" },
    Greeting { port: 6379, question: b"*1\r\n$4\r\nPING\r\n", refusal: b"-LOADING" },
];

pub(super) async fn is_refused(port: u16, mut stream: TcpStream) -> bool {
    let Some(Greeting { question, refusal, .. }) = GREETINGS.iter().find(|it| it.port == port) else { return false };
    let mut answer = Vec::with_capacity(1024);
    let ask = async {
        stream.write_all(question).await?;
        stream.read_buf(&mut answer).await?;
        // A close with unread bytes would be a reset, of which the server's log complains.
        stream.shutdown().await?;
        (&mut stream).take(1024).read_to_end(&mut answer).await
    };
    timeout(PATIENCE, ask).await.ok();
    answer.windows(refusal.len()).any(|part| part == *refusal)
}
