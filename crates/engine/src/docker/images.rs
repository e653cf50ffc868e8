//! Provides images: finds them on the engine, pulls them from a registry, or builds them from this executable.

use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bollard::models::CreateImageInfo;
use bollard::query_parameters::{CreateImageOptionsBuilder, PruneImagesOptionsBuilder};
use bytes::Bytes;
use embermesh_host::data_dir::lock_on_host;
use futures::StreamExt;
use tokio::sync::{OnceCell, Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::api::{Api, Failure, QUERY_TIMEOUT};
use super::bundle::Bundle;
use super::labels::RUNTIME;
use super::{DockerEngineConfig, Pull};
use crate::{ContainerSpec, EngineError, Runtime};

/// The repository of images that are made here.
const REPOSITORY: &str = "embermesh-runtime";
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);
const PRUNE: Duration = Duration::from_secs(30);
/// How long a start waits for a permit to pull.
const PULL_TURN: Duration = Duration::from_secs(2);
/// Interval between progress lines in the log.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// Chunk size for uploading the archive to the engine.
const PIECE_BYTES: usize = 1 << 20;
const PIECES: usize = 4;
/// Unused pull locks are pruned once there are this many locks.
const MOST_PULLS: usize = 1000;

/// Knows what image a container needs and how to get it.
pub(super) struct ImageStore {
    api: Api,
    config: DockerEngineConfig,
    own: OnceCell<Arc<Bundle>>,
    /// Limits the starts that wait for an image, because each occupies one of the node's parallel starts.
    waiting: Semaphore,
    /// One pull of an image at a time.
    pulls: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

/// The image of one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Image {
    /// The image built from this executable, identified by its digest.
    Own(String),
    Named(String),
}

impl Image {
    pub(super) fn name(&self) -> String {
        match self {
            Image::Own(digest) => own_image(digest),
            Image::Named(name) => name.clone(),
        }
    }
}

impl ImageStore {
    pub(super) fn new(api: Api, config: DockerEngineConfig) -> Self {
        let waiting = Semaphore::new(config.parallel_starts.saturating_sub(1).max(1));
        Self { api, config, own: OnceCell::new(), waiting, pulls: Mutex::default() }
    }

    /// Chooses the container's image. If the engine turns out to lack it, call `obtain`.
    pub(super) async fn choose(&self, spec: &ContainerSpec) -> Result<Image, EngineError> {
        let images = &self.config.images;
        let named = match spec.runtime {
            Runtime::Builtin | Runtime::Native | Runtime::ActionLoop => images.native.clone(),
            Runtime::Python => Some(images.python.clone()),
            Runtime::NodeJs => Some(images.nodejs.clone()),
            Runtime::Service => return Err(super::engine::runs_no_commands()),
            Runtime::Image | Runtime::ServiceImage => {
                let missing = || EngineError::Refused("the action names no image".to_owned());
                Some(spec.image.clone().ok_or_else(missing)?)
            }
        };
        let Some(name) = named else { return Ok(Image::Own(self.own().await?.digest().to_owned())) };
        let image = Image::Named(name);
        if self.config.pull == Pull::Always {
            self.obtain(&image).await?;
        }
        Ok(image)
    }

    /// Makes or pulls an image that the engine does not have.
    pub(super) async fn obtain(&self, image: &Image) -> Result<(), EngineError> {
        match image {
            Image::Own(_) => self.import().await,
            // The engine's 404 may have been about something other than the image.
            Image::Named(name) if self.config.pull == Pull::Never && self.has(name).await => Ok(()),
            Image::Named(name) if self.config.pull == Pull::Never => Err(EngineError::Refused(format!(
                "image `{name}` is not on this engine, and docker.pull is `never`: bring it with `docker pull {name}` or \
                 `docker load`, or set docker.pull to `missing`"
            ))),
            Image::Named(name) => self.pull(name).await,
        }
    }

    /// Ensures that the engine has the image of this executable, or else its configured substitute. Returns the name.
    pub(super) async fn of_this_program(&self) -> Result<String, EngineError> {
        match (self.own().await, &self.config.images.native) {
            (Ok(own), _) => {
                self.import().await?;
                Ok(own_image(own.digest()))
            }
            (Err(_), Some(name)) => {
                self.obtain(&Image::Named(name.clone())).await?;
                Ok(name.clone())
            }
            (Err(error), None) => Err(error),
        }
    }

    async fn own(&self) -> Result<Arc<Bundle>, EngineError> {
        let binary = self.config.binary.clone();
        let read = || async move {
            let read = tokio::task::spawn_blocking(move || Bundle::of(&binary).map(Arc::new)).await;
            read.map_err(|error| EngineError::Refused(error.to_string()))?.map_err(|error| {
                EngineError::Refused(format!(
                    "the runtime's image can't be made of this program ({error}): name one with docker.images.native"
                ))
            })
        };
        self.own.get_or_try_init(read).await.cloned()
    }

    async fn import(&self) -> Result<(), EngineError> {
        let bundle = self.own().await?;
        // Other agents on this host may be importing the same image.
        let _alone = lock_on_host(REPOSITORY).await;
        let name = own_image(bundle.digest());
        if self.has(&name).await {
            return Ok(());
        }
        let began = Instant::now();
        let options = CreateImageOptionsBuilder::new()
            .from_src("-")
            // The name includes the tag, because Podman accepts no separate tag.
            .repo(&name)
            .changes(vec![format!("LABEL {RUNTIME}={}", bundle.digest())])
            .build();
        let (pieces, archive) = mpsc::channel(PIECES);
        tokio::task::spawn_blocking(move || {
            let failed = pieces.clone();
            let mut pieces = io::BufWriter::with_capacity(PIECE_BYTES, Pieces(pieces));
            if let Err(error) = bundle.write(&mut pieces).and_then(|()| pieces.flush()) {
                // The engine must not take half an archive for a whole one.
                failed.blocking_send(Err(error)).ok();
            }
        });
        let body = bollard::body_try_stream(ReceiverStream::new(archive));
        let import = async {
            let mut answers = self.api.docker.create_image(Some(options), Some(body), None);
            while let Some(answer) = answers.next().await {
                answer.map_err(|error| self.api.failure(&error))?;
            }
            Ok::<_, Failure>(())
        };
        let refused = |why: String| {
            EngineError::Refused(format!(
                "the runtime's image `{name}` can't be made: {why}; name one of your own with docker.images.native"
            ))
        };
        match timeout(IMPORT_TIMEOUT, import).await {
            Ok(outcome) => outcome.map_err(|failure| refused(failure.to_string()))?,
            Err(_) => return Err(refused(format!("it took longer than {IMPORT_TIMEOUT:?}"))),
        }
        tracing::info!(image = %name, took = ?began.elapsed(), "the runtime's image was made of this program");
        self.prune().await;
        Ok(())
    }

    /// Removes unused runtime images older than three days, because each version of the program adds one. An agent that
    /// still needs a removed image rebuilds it.
    async fn prune(&self) {
        let filter = |value: &str| vec![value.to_owned()];
        let filters =
            HashMap::from([("dangling", filter("false")), ("label", filter(RUNTIME)), ("until", filter("72h"))]);
        let options = PruneImagesOptionsBuilder::new().filters(&filters).build();
        if let Err(error) = self.api.within(PRUNE, self.api.docker.prune_images(Some(options))).await {
            tracing::debug!(%error, "old runtime images could not be pruned");
        }
    }

    async fn has(&self, name: &str) -> bool {
        self.id_of(name).await.is_some()
    }

    pub(super) async fn id_of(&self, name: &str) -> Option<String> {
        Some(self.api.within(QUERY_TIMEOUT, self.api.docker.inspect_image(name)).await.ok()?.id.unwrap_or_default())
    }

    async fn pull(&self, name: &str) -> Result<(), EngineError> {
        // The engine's 404 may have been about something other than the image.
        if self.config.pull == Pull::Missing && self.has(name).await {
            return Ok(());
        }
        // Without this limit, a few slow pulls would block all starts on the node.
        let Ok(_waits) = timeout(PULL_TURN, self.waiting.acquire()).await else {
            return Err(EngineError::Busy(format!(
                "image `{name}` can't be pulled yet: too many starts already wait for an image"
            )));
        };
        let alone = self.pull_lock(name);
        let _alone = alone.lock().await;
        // Another start may have pulled the image while this one waited.
        if self.config.pull == Pull::Missing && self.has(name).await {
            return Ok(());
        }
        let began = Instant::now();
        tracing::info!(image = name, "pulling an image");
        let limit = self.config.pull_timeout;
        match timeout(limit, self.pull_now(name)).await {
            Ok(Ok(())) => {
                tracing::info!(image = name, took = ?began.elapsed(), "an image was pulled");
                Ok(())
            }
            Ok(Err(away @ Failure::Unreachable(_))) => Err(away.into()),
            Ok(Err(failure)) => Err(not_pulled(name, &failure.to_string())),
            Err(_) => Err(not_pulled(name, &format!("it took longer than {limit:?} (docker.pull_timeout)"))),
        }
    }

    async fn pull_now(&self, name: &str) -> Result<(), Failure> {
        let options = CreateImageOptionsBuilder::new().from_image(&with_tag(name)).build();
        let mut answers = self.api.docker.create_image(Some(options), None, None);
        let mut told = Instant::now();
        while let Some(answer) = answers.next().await {
            let progress = answer.map_err(|error| self.api.failure(&error))?;
            if told.elapsed() >= PROGRESS_EVERY {
                told = Instant::now();
                tracing::info!(image = name, progress = %shown(&progress), "pulling an image");
            }
        }
        Ok(())
    }

    fn pull_lock(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut pulls = self.pulls.lock().unwrap_or_else(PoisonError::into_inner);
        if pulls.len() >= MOST_PULLS {
            pulls.retain(|_, lock| Arc::strong_count(lock) > 1);
        }
        pulls.entry(name.to_owned()).or_default().clone()
    }
}

/// The name of the image that is made of a program.
pub(super) fn own_image(digest: &str) -> String {
    format!("{REPOSITORY}:{digest}")
}

/// A writer that streams the archive to the engine in chunks.
struct Pieces(mpsc::Sender<io::Result<Bytes>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn not_pulled(name: &str, why: &str) -> EngineError {
    const SCRIPTS: &str = "/usr/share/embermesh/images (tarball: share/embermesh/images; sources: deploy/images)";
    let hint = match name.split(':').next() {
        Some("embermesh-python") => format!("make it with python.sh in {SCRIPTS}"),
        Some("embermesh-nodejs") => format!("make it with nodejs.sh in {SCRIPTS}"),
        _ => format!("check its name, pull it by hand with `docker pull {name}`, or bring it with `docker load`"),
    };
    EngineError::Refused(format!("image `{name}` is not on this engine and can't be pulled: {why}; {hint}"))
}

fn shown(progress: &CreateImageInfo) -> String {
    let detail = progress.progress_detail.as_ref();
    let status = progress.status.as_deref().unwrap_or_default();
    match detail.and_then(|detail| Some((detail.current?, detail.total?))) {
        Some((current, total)) => format!("{status} {} of {} KB", current >> 10, total >> 10),
        None => status.to_owned(),
    }
}

/// Adds `:latest` to an untagged name. Otherwise the engine would pull all tags.
fn with_tag(name: &str) -> String {
    let last = name.rsplit('/').next().unwrap_or(name);
    if last.contains(':') || last.contains('@') { name.to_owned() } else { format!("{name}:latest") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_without_a_tag_is_the_latest() {
        for (name, pulled) in [
            ("openwhisk/action", "openwhisk/action:latest"),
            ("host:5000/a", "host:5000/a:latest"),
            ("a:1", "a:1"),
            ("a@sha256:00", "a@sha256:00"),
        ] {
            assert_eq!(with_tag(name), pulled);
        }
    }
}
