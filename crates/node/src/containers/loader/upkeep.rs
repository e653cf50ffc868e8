//! Keeps the engine's unpacked code and uploaded images, and the core's view of bundles, in step with the registry.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::CodeLoader;
use crate::actions::registry::entity::Action;

const ROUND: Duration = Duration::from_secs(2);
/// The disk fills, drafts end and copies arrive without a change of the registry.
const MOST_IDLE_ROUNDS: u64 = 15;
/// How long a stop waits for the disk. The next incarnation unpacks again what was not saved.
const LAST_SAVE: Duration = Duration::from_secs(3);
const SWEEP_EVERY: Duration = Duration::from_secs(60);

impl CodeLoader {
    /// Returns after the node has stopped.
    pub(crate) async fn tidy_archives(&self) {
        let Some(archives) = self.archives() else { return };
        let (lifecycle, registry) = (self.context.lifecycle(), self.actions.registry());
        let rounds = async {
            let mut seen = None;
            for round in 0..u64::MAX {
                sleep(ROUND).await;
                if !self.is_due(round, &mut seen) && !archives.is_untidy() {
                    continue;
                }
                let (archives, mut in_use) = (archives.clone(), registry.code_in_use());
                in_use.extend(registry.bundles_in_use().into_keys().map(|bundle| bundle.hash));
                in_use.extend(self.trials.hashes());
                if let Ok(Err(error)) = lifecycle.blocking().run(move || archives.tidy(&in_use)).await {
                    tracing::warn!(%error, "could not save unpacked code");
                }
            }
        };
        tokio::select! {
            () = rounds => {}
            () = lifecycle.stopped() => {}
        }
        timeout(LAST_SAVE, lifecycle.blocking().run(move || archives.save())).await.ok();
    }

    /// Peers are asked for the manifests of a revision only once.
    pub(crate) async fn keep_bundles_measured(&self) {
        let (mut seen, mut measured) = (None, HashSet::new());
        for round in 0..u64::MAX {
            if self.is_due(round, &mut seen) {
                let before = std::mem::take(&mut measured);
                for action in self.actions.registry().all(Action::has_bundle) {
                    let revision = self.actions.catalog().spec(&action).action_hash();
                    measured.insert(revision);
                    if !before.contains(&revision) {
                        self.measure_bundles(&action).await;
                    }
                    for bundle in action.bundles() {
                        if let Some(bytes) = self.actions.bundles().missing_bytes(&action.namespace, &bundle.hash) {
                            self.report_missing(&action, bundle, bytes);
                        }
                    }
                }
            }
            sleep(ROUND).await;
        }
    }

    /// Removes the uploaded images that no action needs. A rollback loads its image again.
    pub(crate) async fn remove_unused_images(&self) {
        let Some(images) = self.engine.images() else { return };
        let needed = || {
            let mut actions = self.actions.registry().all::<Action>(|action| images_of(action).next().is_some());
            actions.extend(self.table.read().values().map(|container| container.entry.clone()));
            actions.iter().flat_map(|action| images_of(action)).collect()
        };
        loop {
            images.remove_unused_images(&needed).await;
            sleep(SWEEP_EVERY).await;
        }
    }

    fn is_due(&self, round: u64, seen: &mut Option<(u64, u64)>) -> bool {
        let now = (self.actions.registry().digest(), round / MOST_IDLE_ROUNDS);
        seen.replace(now) != Some(now)
    }
}

fn images_of(action: &Action) -> impl Iterator<Item = (String, String)> {
    let of_members = action.stack().into_iter().flat_map(|stack| stack.uploads()).map(|upload| &upload.bundle);
    let own = action.program().and_then(|program| program.image_bundle.as_ref());
    own.into_iter().chain(of_members).map(|bundle| (action.namespace.clone(), bundle.hash.clone()))
}
