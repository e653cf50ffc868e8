//! Keeps the volumes within their sizes.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::output::IntentKind;
use embermesh_store::volumes::{StoredVolume, usable_bytes};
use tokio::time::{Instant, sleep};

use super::Mounter;

/// The pause between two measurements is at least this, and so many times as long as the last one took.
const LEAST_PAUSE: Duration = Duration::from_secs(5);
const PAUSE_FACTOR: u32 = 50;
/// For the volume of a container whose memory is steady.
const MOST_PAUSE: Duration = Duration::from_secs(300);

/// When a volume was last measured.
#[derive(Debug, Clone, Copy)]
pub(super) struct Measured {
    at: Instant,
    /// The [`Filling::bytes`] of then.
    filled_bytes: u64,
}

/// How much has been written to the volumes' disk.
#[derive(Default)]
struct Filling {
    usable_bytes: u64,
    /// The sum of all falls of that.
    bytes: u64,
}

impl Filling {
    fn note(&mut self, usable_bytes: u64) {
        self.bytes += self.usable_bytes.saturating_sub(usable_bytes);
        self.usable_bytes = usable_bytes;
    }

    /// Whether a volume that had so much room may have used it up. A full disk shows no more falls.
    fn may_have_taken(&self, room_mb: u64, since: Measured) -> bool {
        self.usable_bytes == 0 || (self.bytes - since.filled_bytes).div_ceil(1 << 20) >= room_mb
    }
}

impl Mounter {
    pub(crate) fn volume_used_mb(&self, id: &str) -> Option<u64> {
        self.mounts.with(id, |it| it.used_mb)
    }

    /// Measures each volume that may have changed. Stops a container whose volume is too large.
    pub(crate) async fn keep_volumes_measured(&self) {
        let mut filling = Filling::default();
        loop {
            let began = Instant::now();
            self.mounts.by_id.lock().retain(|id, it| {
                let is_held = Arc::strong_count(&it.turn) > 1 || Arc::strong_count(&it.snapshots) > 1;
                is_held || self.mounts.index.get(id).is_some()
            });
            let folders = self.mounts.index.all();
            if !folders.is_empty() {
                filling.note(self.in_volumes(usable_bytes).await.unwrap_or(0));
            }
            for folder in folders {
                let id = &folder.volume.id;
                let user = self.mounts.with(id, |it| it.user.as_ref().map(|user| (user.container, user.size_mb)));
                let rest = self.volume_rest(id);
                let may_have_changed = match rest {
                    Some(_) => rest != self.mounts.with(id, |it| it.measured_in),
                    None => !self.is_left_alone(id, &filling),
                };
                if may_have_changed {
                    let measured = Measured { at: Instant::now(), filled_bytes: filling.bytes };
                    self.measure_volume(folder.volume.clone()).await;
                    self.mounts.with(id, |it| {
                        it.measured_in = rest;
                        it.measured = Some(measured);
                    });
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

    /// Whether its running program has written little since the last measurement. Writes pass through its cached files, and so
    /// show in its memory. Those that don't, such as `fallocate`, show in the disk's free space.
    fn is_left_alone(&self, id: &str, filling: &Filling) -> bool {
        let known = self.mounts.with(id, |it| {
            let user = it.user.as_ref()?;
            Some((user.container, user.size_mb.saturating_sub(it.used_mb?), it.measured?))
        });
        let Some((container, room_mb, last)) = known else { return false };
        last.at.elapsed() < MOST_PAUSE
            && !filling.may_have_taken(room_mb, last)
            && self.table.get(container).is_some_and(|local| local.memory_use.is_steady_since(last.at))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_measured_once_its_disk_has_lost_as_much_as_it_had_room() {
        let mut filling = Filling::default();
        filling.note(100 << 20);
        let measured = Measured { at: Instant::now(), filled_bytes: filling.bytes };
        // What others delete in between hides nothing.
        [94, 200, 196].into_iter().for_each(|mb| filling.note(mb << 20));
        assert_eq!([10, 11].map(|room_mb| filling.may_have_taken(room_mb, measured)), [true, false]);
        filling.note(0);
        assert!(filling.may_have_taken(1_000, measured));
    }
}
