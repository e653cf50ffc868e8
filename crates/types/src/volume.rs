//! A volume is a folder that outlives the containers of its service. One node has it.

use embermesh_core::NodeId;
use embermesh_core::volume::Term;
use embermesh_core::volume::pace::MOST_AGE_US;
use serde::{Deserialize, Serialize};

use crate::text::shortened;

/// The most bytes of a tar in one request.
pub const MAX_PART_BYTES: u64 = 4 << 20;
const USUAL_SIZE_MB: u64 = 10 << 10;
/// JavaScript still reads it exactly.
const MAX_GENERATION: u64 = 1 << 52;
const NEARLY_FULL_PERCENT: u64 = 80;
const MOST_PATHS: usize = 8;
const MAX_PATH_BYTES: usize = 256;
/// The engine mounts these itself.
const RESERVED_PATHS: [&str; 4] = ["/dev", "/proc", "/sys", "/run/embermesh"];

/// The field `exec.service.volume` of an action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// Where an image has its folders. A command has one folder, and no path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    pub size_mb: u64,
    /// It also fails over to a copy that may lack the writes of so long a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepted_loss_ms: Option<u64>,
    /// The first deployment sets it, and later revisions inherit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<Place>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    pub id: String,
    pub node: String,
    /// Rises when the volume moves or is recovered.
    #[serde(default)]
    pub generation: u64,
}

/// The JSON of `GET /mesh/v1/namespaces/{namespace}/volumes`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Volumes {
    pub volumes: Vec<VolumeView>,
    /// One for each member that did not answer.
    pub errors: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeView {
    #[serde(flatten)]
    pub place: Place,
    pub namespace: String,
    pub service: String,
    /// Where an image has its folders, in the order that they have on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    pub state: State,
    /// Left out until it has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_mb: Option<u64>,
    /// Left out if no service has the volume now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_mb: Option<u64>,
    /// The room that its snapshots take on that node. Left out if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots_mb: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyView>,
    /// Why the last copy or daily snapshot, or a step of a move, has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Its node is away or has lost it, and at most a copy is left.
    Away,
    /// Files that were set aside, because another folder was recovered or was newer.
    Superseded,
    Present,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyView {
    pub node: String,
    /// The Unix time up to which it has all writes. Left out for a folder that was restored by hand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of_ms: Option<u64>,
    /// The service has acknowledged no write since. Only the volume's own node can tell.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_complete: bool,
}

/// The body of `POST …/volumes/{id}/move`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MoveRequest {
    pub to: Option<String>,
}

/// The body of `POST …/volumes/{id}/recover`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverRequest {
    /// As the list shows it, so that no older one takes its place.
    pub copy: Option<CopyView>,
}

/// The JSON of `GET …/volumes/{id}/snapshots`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SnapshotList {
    /// The oldest first.
    pub snapshots: Vec<SnapshotView>,
    /// The room that they take together.
    pub bytes: u64,
    /// One for each member that did not answer.
    pub errors: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotView {
    /// The Unix time in ms at which it was made.
    pub id: u64,
    /// The node that keeps it.
    pub node: String,
    /// `daily`, or what it was made before: `deployment`, `failed deployment`, `fill`, `recovery` or `restore`.
    pub cause: String,
    /// The version of the service that had the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Of its files.
    pub bytes: u64,
}

/// The body of `POST …/volumes/{id}/restore`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreRequest {
    pub snapshot: u64,
    /// Go on even if the present files can't be kept as a snapshot.
    pub force: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Restored {
    /// The snapshot of the files that were replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<u64>,
}

/// Names a save, a pull or a fill in the requests for its parts.
#[derive(Debug, Serialize, Deserialize)]
pub struct Transfer {
    pub transfer: String,
}

impl VolumeView {
    pub fn is_nearly_full(&self) -> bool {
        let sizes = self.used_mb.zip(self.size_mb).filter(|_| self.state == State::Present);
        sizes.is_some_and(|(used_mb, size_mb)| used_mb * 100 > size_mb.saturating_mul(NEARLY_FULL_PERCENT))
    }

    /// The volume of a deleted service is not copied any more.
    pub fn lacks_recent_copy(&self, now_ms: u64) -> bool {
        let as_of_ms = self.copy.as_ref().and_then(|copy| copy.as_of_ms);
        self.size_mb.is_some() && as_of_ms.is_none_or(|ms| now_ms.saturating_sub(ms) > MOST_AGE_US / 1_000)
    }
}

impl Place {
    pub fn new(id: String, term: &Term) -> Self {
        Self { id, node: term.node.to_string(), generation: term.generation }
    }

    pub fn term(&self) -> Term {
        Term { generation: self.generation, node: NodeId::new(&self.node) }
    }
}

impl Default for Volume {
    fn default() -> Self {
        Self { paths: Vec::new(), size_mb: USUAL_SIZE_MB, accepted_loss_ms: None, place: None }
    }
}

impl Volume {
    pub(crate) fn check(&self, is_image: bool) -> Result<(), String> {
        if is_image && !(1..=MOST_PATHS).contains(&self.paths.len()) {
            return Err(format!("the volume of an image needs 1 to {MOST_PATHS} paths, as in --volume /data"));
        }
        if !is_image && !self.paths.is_empty() {
            return Err("a command finds its volume in $EMBERMESH_VOLUME: give --volume without a path".to_owned());
        }
        if self.size_mb == 0 {
            return Err("its volume has the size 0: give one such as --volume-size 1GiB".to_owned());
        }
        if self.place.as_ref().is_some_and(|place| !is_id(&place.id) || place.generation > MAX_GENERATION) {
            return Err("its volume has an id or a generation that no node has made: leave `place` out".to_owned());
        }
        for (at, given) in self.paths.iter().enumerate() {
            if path(given)? != *given || self.paths[..at].contains(given) {
                return Err(format!(
                    "its volume has the path `{given}` twice, or with a final /: give it once, without"
                ));
            }
        }
        Ok(())
    }
}

pub fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Parses the path of a folder in an image.
pub fn path(text: &str) -> Result<String, String> {
    let plain = text.trim().trim_end_matches('/');
    let shown = shortened(text, 80);
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && !part.contains(char::is_control);
    if plain.contains(':') {
        Err(format!(
            "`{shown}` has a colon: the mesh chooses the host's folder, so give only the image's path, such as /data"
        ))
    } else if plain.len() > MAX_PATH_BYTES || !plain.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_name))
    {
        Err(format!("`{shown}` is no folder of an image: give a whole path, such as /data"))
    } else if RESERVED_PATHS.iter().any(|reserved| std::path::Path::new(plain).starts_with(reserved)) {
        Err(format!("`{shown}` belongs to the container's engine: give another path, such as /data"))
    } else {
        Ok(plain.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_path_of_the_images_own_can_be_a_volume() {
        assert_eq!(path(" /var/my data/").as_deref(), Ok("/var/my data"));
        for text in ["", "/", "data", "./data:/data", "/a/../etc", "/a//b", "/proc/1", "/run/embermesh"] {
            assert!(path(text).is_err(), "{text}");
        }
    }
}
