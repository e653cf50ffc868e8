//! Opens the agent's store on a separate thread, because a repair after a crash may take long. Meanwhile the agent
//! handles signals and reports progress to its log and the service manager.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use embermesh_store::RedbStore;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::agent::service;

const REPORT_EVERY: Duration = Duration::from_secs(2);

pub(crate) async fn open_store(path: PathBuf) -> anyhow::Result<RedbStore> {
    let (began, (done, mut opened), (progress, repaired)) = (Instant::now(), oneshot::channel(), watch::channel(None));
    // A blocking task would delay the runtime's shutdown. An interrupted repair runs again at the next start.
    let open = move || {
        done.send(RedbStore::open_with_progress(&path, move |part| progress.send_modify(|now| *now = Some(part)))).ok()
    };
    std::thread::Builder::new()
        .name("open-store".to_owned())
        .spawn(open)
        .context("the thread that opens the store can't be started")?;
    loop {
        if let Ok(opened) = timeout(REPORT_EVERY, &mut opened).await {
            return Ok(opened.context("the thread that opens the store has failed")??);
        }
        let seconds = began.elapsed().as_secs();
        let status = match *repaired.borrow() {
            Some(part) => format!("repairing or migrating the store: {:.0} % after {seconds} s", part * 100.0),
            None => format!("opening the store: waiting for the disk for {seconds} s"),
        };
        tracing::warn!("{status}");
        service::still_starting(&status);
    }
}
