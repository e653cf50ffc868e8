//! Asks the engine what an image declares.

use embermesh_engine::ActionImage;

use super::Containers;
use crate::actions::registry::entity::Action;

impl Containers {
    /// The paths that a service's image declares as `VOLUME`, and that its volume lacks. It fetches the image for that.
    pub(crate) async fn unkept_paths(&self, entry: &Action) -> Result<Vec<String>, String> {
        let Some((images, program)) = self.engine().images().zip(entry.program()) else { return Ok(Vec::new()) };
        let upload = self.loader.loaded_image(entry).await.map_err(|(_, why)| why)?;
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
}
