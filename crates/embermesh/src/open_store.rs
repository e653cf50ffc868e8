//! Opens the agent's store on a thread of its own. A repair after a crash may take long: meanwhile the agent hears signals,
//! and reports to its log and to the service manager.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use embermesh_node::store::RedbStore;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::service;

const REPORT_EVERY: Duration = Duration::from_secs(2);

pub(crate) async fn open_store(path: PathBuf) -> anyhow::Result<RedbStore> {
    let (began, (done, mut opened), (progress, repaired)) = (Instant::now(), oneshot::channel(), watch::channel(None));
    // Not a blocking task: the runtime's end would wait for it. A repair that is cut off begins again at the next start.
    let open = move || {
        done.send(RedbStore::open_with_progress(&path, move |part| progress.send_modify(|now| *now = Some(part)))).ok()
    };
    std::thread::Builder::new().name("open-store".to_owned()).spawn(open).context("no thread can open the store")?;
    loop {
        if let Ok(opened) = timeout(REPORT_EVERY, &mut opened).await {
            return Ok(opened.context("the thread that opens the store has failed")??);
        }
        let seconds = began.elapsed().as_secs();
        let status = match *repaired.borrow() {
            Some(part) => format!("repairing the store after a crash: {:.0} % after {seconds} s", part * 100.0),
            None => format!("opening the store: waiting for the disk for {seconds} s"),
        };
        tracing::warn!("{status}");
        service::still_starting(&status);
    }
}
