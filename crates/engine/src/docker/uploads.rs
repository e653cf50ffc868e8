//! Images that users have uploaded: loads each one once, finds it again, and removes it when nothing needs it.
//!
//! A loaded image has no name. Its label makes it this agent's, so it is never the same image as one of the operator's.

mod archive;
mod layer;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bollard::models::ImageInspect;
use bollard::query_parameters::{ImportImageOptionsBuilder, ListImagesOptionsBuilder, RemoveImageOptions};
use embermesh_host::data_dir::write_durably;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::DockerEngineConfig;
use super::api::{Api, Failure, QUERY_TIMEOUT};
use super::body::written_by;
use super::labels::{UPLOAD, UPLOAD_OWNER};
use crate::bundle::Reader;
use crate::folder::has_room;
use crate::{EngineError, UploadedImage};

/// A file beside the containers' folders. It exists from the first upload on.
const SECRET_FILE: &str = ".secret-of-images";
/// Each holds about 10 MB.
const PARALLEL_LOADS: usize = 2;
/// A load may take `docker.pull_timeout`, and a second for each so many bytes.
const SLOWEST_BYTES_PER_SECOND: u64 = 4 << 20;
/// What a load leaves free, because the journal is often on the same disk.
const RESERVE_BYTES: u64 = 256 << 20;
/// The containerd store fails a listing during which an image is removed.
const LIST_TRIES: u8 = 5;
/// For a listing or a removal.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long an image stays whose load has outlasted its start, so that a repeated deployment finds it.
const AWAITS_FIRST_USE: Duration = Duration::from_hours(1);

pub(super) struct Uploads {
    api: Api,
    instance: String,
    load_timeout: Duration,
    loads: Arc<Semaphore>,
    secret_file: PathBuf,
    /// Goes into the marks. Otherwise an image from a registry could carry the mark of somebody's upload.
    secret: OnceLock<String>,
    /// When each load began that no start has used yet, by mark.
    never_used: Mutex<HashMap<String, Instant>>,
}

impl Uploads {
    pub(super) fn new(api: Api, config: &DockerEngineConfig) -> Self {
        let secret_file = config.root.join(SECRET_FILE);
        let secret = std::fs::read_to_string(&secret_file).ok().filter(|secret| !secret.is_empty());
        Self {
            api,
            instance: config.instance.clone(),
            load_timeout: config.pull_timeout,
            loads: Arc::new(Semaphore::new(PARALLEL_LOADS)),
            secret_file,
            secret: secret.map(OnceLock::from).unwrap_or_default(),
            never_used: Mutex::default(),
        }
    }

    /// The value of the label by which the image of this bundle is found.
    fn mark(&self, namespace: &str, bundle: &str) -> String {
        let secret = self.secret.get_or_init(|| {
            let secret = uuid::Uuid::new_v4().to_string();
            let (file, text) = (self.secret_file.clone(), secret.clone());
            spawn_blocking(move || {
                if let Err(error) = write_durably(&file, text.as_bytes()) {
                    tracing::warn!(file = %file.display(), %error, "uploaded images will be loaded again after a restart");
                }
            });
            secret
        });
        blake3::hash(format!("{secret}/{namespace}/{bundle}").as_bytes()).to_string()
    }

    /// The engine's id of the image. The classic and the containerd image store compute it differently.
    pub(super) async fn find(&self, image: &UploadedImage) -> Result<Option<String>, Failure> {
        Ok(self.list(UPLOAD, &self.mark(&image.namespace, &image.hash)).await?.pop().map(|(id, _)| id))
    }

    /// A start uses the image. From now on it stays only while it is needed.
    pub(super) fn note_use(&self, image: &UploadedImage) {
        self.never_used.lock().remove(&self.mark(&image.namespace, &image.hash));
    }

    /// Once begun, a load goes on for the next start if this one is given up. It holds `alone` until its end.
    pub(super) async fn load(
        self: &Arc<Self>,
        image: UploadedImage,
        alone: OwnedMutexGuard<()>,
    ) -> Result<(), EngineError> {
        let busy = |_| EngineError::Busy(format!("image {} still waits for the loads of others", image.id));
        let permit = timeout(self.load_timeout, self.loads.clone().acquire_owned()).await.map_err(busy)?;
        let uploads = self.clone();
        let load = tokio::spawn(async move {
            let _held = (alone, permit);
            uploads.load_now(image).await
        });
        load.await.unwrap_or_else(|_| Err(EngineError::shutting_down()))
    }

    async fn load_now(&self, image: UploadedImage) -> Result<(), EngineError> {
        let bytes = image.bundle.manifest().bytes();
        self.check_room(bytes).await?;
        let limit = self.load_timeout.saturating_add(Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND));
        let (began, mark) = (Instant::now(), self.mark(&image.namespace, &image.hash));
        self.never_used.lock().insert(mark.clone(), began);
        let (labels, id) = ([(UPLOAD, mark), (UPLOAD_OWNER, self.instance.clone())], image.id.clone());
        let (body, mut unwritten) =
            written_by(move |to| archive::rewrite(Reader::archive(image.bundle), &image.id, &labels, to));
        let load = async {
            let options = ImportImageOptionsBuilder::new().quiet(true).build();
            let mut answers = self.api.docker().import_image(options, bollard::body_try_stream(body), None);
            while let Some(answer) = answers.next().await {
                let said = answer.map_err(|error| self.api.failure(&error))?.stream;
                // The containerd store reports this as progress.
                if let Some(error) = said.filter(|said| said.starts_with("Error unpacking")) {
                    return Err(Failure::Refused(error.trim().to_owned()));
                }
            }
            Ok(())
        };
        let why = match (timeout(limit, load).await, unwritten.try_recv()) {
            (_, Ok(error)) => error.to_string(),
            (Ok(Ok(())), _) => {
                tracing::info!(image = id, took = ?began.elapsed(), "an uploaded image was loaded");
                return Ok(());
            }
            (Ok(Err(away @ Failure::Unreachable(_))), _) => return Err(away.into()),
            (Ok(Err(failure)), _) => failure.to_string(),
            (Err(_), _) => format!("it took longer than {limit:?} (docker.pull_timeout)"),
        };
        Err(EngineError::Refused(format!("the uploaded image {id} can't be loaded: {why}")))
    }

    /// The engine stores an archive before it unpacks it. An agent in a container can't see the engine's disk.
    async fn check_room(&self, image_bytes: u64) -> Result<(), EngineError> {
        let info = self.api.within(QUERY_TIMEOUT, self.api.docker().info()).await.unwrap_or_default();
        let needed = image_bytes.saturating_mul(2).saturating_add(RESERVE_BYTES);
        match info.docker_root_dir.map(PathBuf::from) {
            Some(root) if root.exists() && !has_room(&root, needed) => Err(EngineError::Refused(format!(
                "loading the image takes {} MB in {}, which has less free: make room there",
                needed >> 20,
                root.display()
            ))),
            _ => Ok(()),
        }
    }

    /// `needed` is asked after the listing, so that it knows of each start that has loaded one of the images.
    pub(super) async fn remove_unused(&self, needed: impl FnOnce() -> Vec<(String, String)>) {
        if self.secret.get().is_none() {
            return;
        }
        let Ok(loaded) = self.list(UPLOAD_OWNER, &self.instance).await else { return };
        let mut kept: HashSet<_> = needed().iter().map(|(namespace, bundle)| self.mark(namespace, bundle)).collect();
        self.never_used.lock().retain(|_, since| since.elapsed() < AWAITS_FIRST_USE);
        kept.extend(self.never_used.lock().keys().cloned());
        for (id, _) in loaded.iter().filter(|(_, mark)| !kept.contains(mark)) {
            // Without force, the engine keeps an image that a container has.
            match self.api.within(PATIENCE, self.api.docker().remove_image(id, None::<RemoveImageOptions>, None)).await
            {
                Ok(_) => tracing::info!(image = id, "an uploaded image that no action needs was removed"),
                Err(error) => tracing::debug!(image = id, %error, "an uploaded image stays for now"),
            }
        }
    }

    /// At a shutdown, when no start can come for them.
    pub(super) fn forget_unused_loads(&self) {
        self.never_used.lock().clear();
    }

    /// The ids and marks of the images with this label. What an operator makes of one inherits its labels, and is left out.
    async fn list(&self, label: &str, value: &str) -> Result<Vec<(String, String)>, Failure> {
        let filters = HashMap::from([("label", vec![format!("{label}={value}")])]);
        let options = ListImagesOptionsBuilder::new().all(true).filters(&filters).build();
        let mut tries = 1;
        let mut listed = loop {
            match self.api.within(PATIENCE, self.api.docker().list_images(Some(options.clone()))).await {
                Err(Failure::Missing(_) | Failure::Refused(_)) if tries < LIST_TRIES => tries += 1,
                listed => break listed?,
            }
        };
        listed.retain(|image| image.parent_id.is_empty());
        // A tag keeps an image from removal. It still runs, because another load would give the same image.
        listed.retain(|image| label == UPLOAD || is_nameless(&image.repo_tags));
        listed.sort_by_key(|image| is_nameless(&image.repo_tags));
        Ok(listed.into_iter().filter_map(|mut image| Some((image.id, image.labels.remove(UPLOAD)?))).collect())
    }
}

/// Whether some agent has loaded this image for one namespace.
pub(super) fn is_upload(image: &ImageInspect) -> bool {
    let labels = image.config.as_ref().and_then(|config| config.labels.as_ref());
    labels.is_some_and(|labels| labels.contains_key(UPLOAD)) && image.repo_tags.as_deref().is_none_or(is_nameless)
}

fn is_nameless(tags: &[String]) -> bool {
    tags.iter().all(|tag| tag == "<none>:<none>")
}
