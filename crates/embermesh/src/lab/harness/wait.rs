//! Polls for a condition until a deadline.

use std::time::Duration;

use tokio::time::{Instant, sleep};

pub const POLL_INTERVAL: Duration = Duration::from_millis(10);
const LONGEST_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the condition becomes true within `limit`.
pub async fn eventually(limit: Duration, mut holds: impl AsyncFnMut() -> bool) -> bool {
    let began = Instant::now();
    while !holds().await {
        if began.elapsed() > limit {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

/// Like `eventually`, for code without a runtime. Returns the first value of `look`. A look often costs milliseconds
/// of processor time, so a long wait makes fewer.
pub fn poll<T>(limit: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let began = std::time::Instant::now();
    loop {
        let seen = look();
        if seen.is_some() || began.elapsed() > limit {
            return seen;
        }
        std::thread::sleep((began.elapsed() / 8).clamp(POLL_INTERVAL, LONGEST_INTERVAL));
    }
}
