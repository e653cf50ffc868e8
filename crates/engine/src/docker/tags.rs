//! Decides when a registry is asked what a tag means by now: once for each revision, and only about an image that has
//! come from there. A pull would replace one that was built here, at Docker Hub perhaps by a stranger's.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use bollard::models::ImageInspect;
use embermesh_host::data_dir::write_durably;
use parking_lot::Mutex;

/// So many starts of a revision ask a registry that fails.
const TRIES: u8 = 3;
/// Beyond this many revisions, all resolve their tags once more.
const MOST_REVISIONS: usize = 10_000;
/// The ids of the images that this agent has pulled, newest first, one a line.
const PULLED_FILE: &str = ".pulled-images";
const MOST_PULLED: usize = 1000;

pub(super) struct Tags {
    tries_left: Mutex<HashMap<String, u8>>,
    pulled_file: PathBuf,
    pulled: tokio::sync::Mutex<Vec<String>>,
}

impl Tags {
    pub(super) fn new(root: &Path) -> Self {
        let pulled_file = root.join(PULLED_FILE);
        let pulled =
            Vec::from_iter(std::fs::read_to_string(&pulled_file).unwrap_or_default().lines().map(str::to_owned));
        Self { tries_left: Mutex::default(), pulled_file, pulled: pulled.into() }
    }

    pub(super) fn is_due(&self, revision: &str) -> bool {
        self.tries_left.lock().get(revision) != Some(&0)
    }

    pub(super) fn note_try(&self, revision: String, is_resolved: bool) {
        let mut tries_left = self.tries_left.lock();
        if tries_left.len() >= MOST_REVISIONS {
            tries_left.clear();
        }
        let left = tries_left.entry(revision).or_insert(TRIES);
        *left = if is_resolved { 0 } else { left.saturating_sub(1) };
    }

    /// Whether `name` is a tag, and `local` has come from its repository.
    pub(super) async fn may_have_moved(&self, name: &str, local: &ImageInspect) -> bool {
        let repository = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(before, _)| before);
        if !digests(local).any(|(source, _)| short(source) == short(repository)) {
            return false;
        }
        let Some(id) = containerd_id(local) else { return true };
        name.split_once('/').is_some_and(|(host, _)| host.contains(['.', ':'])) || self.pulled.lock().await.contains(id)
    }

    pub(super) async fn was_pulled(&self, image: &ImageInspect) -> bool {
        self.pulled.lock().await.iter().any(|id| Some(id) == image.id.as_ref())
    }

    pub(super) async fn note_pull(&self, image: &ImageInspect) {
        let mut pulled = self.pulled.lock().await;
        let Some(id) = image.id.as_ref().filter(|id| !pulled.contains(id)) else { return };
        pulled.insert(0, id.clone());
        pulled.truncate(MOST_PULLED);
        let (file, text) = (self.pulled_file.clone(), pulled.join("\n"));
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write_durably(&file, text.as_bytes())).await {
            tracing::warn!(image = id, %error, "after a restart, a pulled image will be taken for one that was built here");
        }
    }
}

/// The containerd store gives an image's id as its digest in each repository, even if it has never been there.
fn containerd_id(image: &ImageInspect) -> Option<&String> {
    image.id.as_ref().filter(|id| digests(image).any(|(_, digest)| digest == id.as_str()))
}

fn digests(image: &ImageInspect) -> impl Iterator<Item = (&str, &str)> {
    image.repo_digests.iter().flatten().filter_map(|named| named.split_once('@'))
}

fn short(repository: &str) -> &str {
    repository.trim_start_matches("index.docker.io/").trim_start_matches("docker.io/").trim_start_matches("library/")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_tag_whose_image_has_come_from_its_repository_is_resolved_again() {
        let image = |digest: &str| ImageInspect {
            id: Some("sha256:1".to_owned()),
            repo_digests: Some(vec![digest.to_owned()]),
            ..ImageInspect::default()
        };
        let root = tempfile::tempdir().unwrap();
        let tags = Tags::new(root.path());
        for (name, digest, is_resolved) in [
            ("docker.io/me/app:3", "me/app@sha256:2", true),
            ("host:5000/app", "host:5000/app@sha256:1", true),
            ("host:5000/built", "", false),
            ("me/retagged", "me/app@sha256:2", false),
            ("me/app@sha256:2", "me/app@sha256:2", false),
            ("me/app", "me/app@sha256:1", false),
        ] {
            assert_eq!(tags.may_have_moved(name, &image(digest)).await, is_resolved, "{name}");
        }
        tags.note_pull(&image("me/app@sha256:1")).await;
        assert!(Tags::new(root.path()).may_have_moved("me/app", &image("me/app@sha256:1")).await);
    }
}
