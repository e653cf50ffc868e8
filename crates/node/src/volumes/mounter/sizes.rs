//! Keeps the volumes within their sizes.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::output::IntentKind;
use embermesh_store::volumes::StoredVolume;
use tokio::time::{Instant, sleep};

use super::Mounter;

/// The pause between two measurements is at least this, and so many times as long as the last one took.
const LEAST_PAUSE: Duration = Duration::from_secs(5);
const PAUSE_FACTOR: u32 = 50;

impl Mounter {
    pub(crate) fn volume_used_mb(&self, id: &str) -> Option<u64> {
        self.mounts.with(id, |it| it.used_mb)
    }

    /// Measures each volume that may have changed. Stops a container whose volume is too large.
    pub(crate) async fn keep_volumes_measured(&self) {
        loop {
            let began = Instant::now();
            self.mounts.by_id.lock().retain(|id, it| {
                let is_held = Arc::strong_count(&it.turn) > 1 || Arc::strong_count(&it.snapshots) > 1;
                is_held || self.mounts.index.get(id).is_some()
            });
            for folder in self.mounts.index.all() {
                let id = &folder.volume.id;
                let user = self.mounts.with(id, |it| it.user.as_ref().map(|user| (user.container, user.size_mb)));
                let rest = self.volume_rest(id);
                if rest.is_none() || rest != self.mounts.with(id, |it| it.measured_in) {
                    self.measure_volume(folder.volume.clone()).await;
                    self.mounts.with(id, |it| it.measured_in = rest);
                }
                if let Some((container, size_mb)) = user
                    && let Some(excess) = self.excess(id, size_mb)
                {
                    self.table.note_end(container, excess);
                    self.context.step(Input::IntentRequested { container, kind: IntentKind::Remove, force: true });
                }
            }
            sleep(LEAST_PAUSE.max(PAUSE_FACTOR * began.elapsed())).await;
        }
    }

    pub(super) async fn measure_volume(&self, volume: StoredVolume) {
        if let Ok((used_mb, id)) = self.in_volumes(move |_| Ok((volume.used_mb(), volume.id))).await {
            self.mounts.with(&id, |it| it.used_mb = Some(used_mb));
        }
    }

    pub(super) fn excess(&self, id: &str, size_mb: u64) -> Option<String> {
        let used_mb = self.volume_used_mb(id)?;
        (used_mb > size_mb).then(|| {
            format!(
                "its volume holds {used_mb} MiB, more than its {size_mb} MiB: raise that with `embermesh volume resize`"
            )
        })
    }
}
