//! What a change does for the bundles that it names.

use std::sync::Arc;

use embermesh_store::bundles::StoredBundle;

use super::registry::Change;
use super::registry::entity::Action;
use super::{ActionError, Actions};

impl Actions {
    /// Makes them durable here, and writes their sizes into the change. They stay on disk while the result is held.
    pub(super) async fn complete_bundles(
        &self,
        namespace: &str,
        change: &mut Change,
    ) -> Result<Vec<Arc<StoredBundle>>, ActionError> {
        let Change::Action(change) = change else { return Ok(Vec::new()) };
        let mut restored = Vec::from_iter(change.restores.iter().flat_map(|earlier| earlier.bundles()).cloned());
        let (image, mut held) = (change.image_bundle.as_mut().map(|image| &mut image.0), Vec::new());
        let stack = change.service.as_mut().and_then(|service| service.stack.as_mut());
        let of_stack = Vec::from_iter(stack.into_iter().flat_map(|stack| Arc::make_mut(stack).bundles_mut()));
        for named in restored.iter_mut().chain(&mut change.bundle).chain(image).chain(of_stack) {
            let bundle = self.bundles.complete(namespace, &named.hash).await?;
            named.bytes = bundle.bytes();
            held.push(bundle);
        }
        Ok(held)
    }

    /// Like `complete_bundles`, with copies at peers. They take so long that this node may be lost meanwhile, so they come
    /// before the change.
    pub(super) async fn spread_named_bundles(
        &self,
        namespace: &str,
        name: &str,
        change: &mut Change,
    ) -> Result<Vec<Arc<StoredBundle>>, ActionError> {
        let held = self.complete_bundles(namespace, change).await?;
        if let Change::Action(change) = change {
            let image = change.image_bundle.as_ref().map(|image| &image.0);
            let of_stack = Vec::from_iter(change.stack().into_iter().flat_map(|stack| stack.bundles()));
            for named in change.bundle.iter().chain(image).chain(of_stack) {
                self.bundles.spread_new(namespace, name, &named.hash).await;
            }
        }
        Ok(held)
    }

    pub(super) async fn spread_bundles(&self, action: &Action) {
        for bundle in Vec::from_iter(action.bundles()) {
            self.bundles.spread_new(&action.namespace, &action.name, &bundle.hash).await;
        }
    }
}
