//! Saves in the data folder which services run here, so that they start again after a reboot.
//!
//! The file has a line `NAMESPACE/NAME` for each, the most recently used first. Without it they wait for their next request.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_host::data_dir::write_durably;
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, timeout};

use crate::actions::Actions;
use crate::actions::registry::entity::Action;
use crate::context::Context;

const FILE: &str = "running-services";
/// The pause between two looks at the core is at least this, and so many times as long as the last one took.
const LEAST_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_FACTOR: u32 = 2_000;
const MOST_PAUSE: Duration = Duration::from_secs(30);
const LOOKUPS_AT_ONCE: usize = 16;

/// Tells the core what the file says, and then keeps that up to date until the node stops.
pub(crate) async fn keep(actions: &Arc<Actions>, context: &Context) {
    let file = context.identity().data_dir().join(FILE);
    let text = fs::read_to_string(&file).unwrap_or_default();
    tokio::select! {
        () = recall(&text, actions, context) => {}
        () = context.lifecycle().stopped() => return,
    }
    let (mut saved, mut has_stopped) = (BTreeSet::from_iter(text.lines().map(str::to_owned)), false);
    let mut pause = LEAST_PAUSE;
    while !has_stopped {
        has_stopped = timeout(pause, context.lifecycle().stopped()).await.is_ok();
        let began = Instant::now();
        let services = context.driver().look(|core| core.inventory().services_to_recall());
        let lines = Vec::from_iter(services.iter().map(ToString::to_string));
        let current = BTreeSet::from_iter(lines.iter().cloned());
        pause = (PAUSE_FACTOR * began.elapsed()).clamp(LEAST_PAUSE, MOST_PAUSE);
        // The order changes with each request, which is worth no write.
        if current == saved && (!has_stopped || current.is_empty()) {
            continue;
        }
        let file = file.clone();
        match context.lifecycle().blocking().run(move || write_durably(&file, lines.join("\n").as_bytes())).await {
            Ok(Ok(())) => saved = current,
            Ok(Err(error)) => tracing::debug!(%error, "could not save which services run"),
            Err(_) => return,
        }
    }
}

/// A service may have been changed or deleted while this node was away.
async fn recall(text: &str, actions: &Arc<Actions>, context: &Context) {
    let look_up = |line: String| async move {
        let (namespace, name) = line.split_once('/')?;
        actions.look_up_at_peers(namespace, name).await;
        actions.registry().get_as::<Action>(namespace, name).ok().filter(|entry| entry.service().is_some())
    };
    let mut entries =
        stream::iter(Vec::from_iter(text.lines().map(str::to_owned))).map(look_up).buffered(LOOKUPS_AT_ONCE);
    while let Some(entry) = entries.next().await {
        if let Some(entry) = entry {
            context.step(Input::ServiceRecalled { spec: actions.catalog().spec(&entry) });
        }
    }
}
