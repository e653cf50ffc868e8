//! The signals that cancel a command with a temporary mesh.

use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Interrupted(&'static str);

/// Installs the handlers for SIGINT, SIGTERM and SIGHUP at once. The future yields [`Interrupted`] at the first signal.
pub(crate) fn interruption() -> std::io::Result<impl Future<Output = anyhow::Error>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut hangup = (!ignores_hangups()).then(|| signal(SignalKind::hangup())).transpose()?;
    Ok(async move {
        anyhow::Error::new(tokio::select! {
            _ = interrupt.recv() => Interrupted("interrupted"),
            _ = terminate.recv() => Interrupted("terminated"),
            Some(()) = async { hangup.as_mut()?.recv().await } => Interrupted("its terminal was closed"),
        })
    })
}

/// Whether the program runs under `nohup`, which a handler would undo.
fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 == 1)
}
