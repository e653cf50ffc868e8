//! Asks the engine what an image declares, and has it remove the uploaded images that no action needs. A rollback loads its
//! image again.

use std::time::Duration;

use embermesh_engine::ActionImage;

use super::Containers;
use crate::actions::registry::entity::Action;

const SWEEP_EVERY: Duration = Duration::from_secs(60);

impl Containers {
    /// The paths that a service's image declares as `VOLUME`, and that its volume lacks. It fetches the image for that.
    pub(crate) async fn unkept_paths(&self, entry: &Action) -> Result<Vec<String>, String> {
        let Some((images, program)) = self.engine().images().zip(entry.program()) else { return Ok(Vec::new()) };
        let upload = self.loaded_image(entry).await.map_err(|(_, why)| why)?;
        let revision = self.actions.registry().revision_label(entry);
        let image = ActionImage {
            name: program.image.as_deref(),
            upload: upload.as_ref(),
            of_revision: [&entry.namespace, &entry.name, &revision],
            must_be_pulled: self.guards(program.image.as_deref()).pulled_image,
        };
        let kept = entry.volume().map(|volume| volume.paths).unwrap_or_default();
        images.unkept_paths(&image, &kept).await.map_err(|error| error.to_string())
    }

    pub(crate) async fn remove_unused_images(&self) {
        let Some(images) = self.engine().images() else { return };
        let needed = || {
            let mut actions = self.actions.registry().all::<Action>(|action| image_of(action).is_some());
            actions.extend(self.read().values().map(|container| container.entry.clone()));
            actions.iter().filter_map(|action| image_of(action)).collect()
        };
        loop {
            images.remove_unused_images(&needed).await;
            tokio::time::sleep(SWEEP_EVERY).await;
        }
    }
}

fn image_of(action: &Action) -> Option<(String, String)> {
    let bundle = action.program()?.image_bundle.as_ref()?;
    Some((action.namespace.clone(), bundle.hash.clone()))
}
