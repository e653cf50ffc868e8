//! All that this release does only for nodes and commands of 0.6. The release 0.8 keeps only [`RELEASE`].
//!
//! Version 0.6 has no protocol number. It tells what a peer can do from flags and labels, and takes a missing one for a
//! sign of an ancient peer. So they are sent as constants.
//!
//! These go with it: session 0 of `write_part`, `Extras::age_marks`, the `None` of `unkept_paths_at`, the label without a hash
//! in `Registry::is_current`, and in the engine `Reached::asks_plainly` and `Terms::unused`.

use embermesh_core::placement::Profile;
use embermesh_proto::v1;
use embermesh_types::image::Support;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::Entities;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{About, MAX_LARGE_MESSAGE_BYTES};

/// The release that an older node needs first.
pub(super) const RELEASE: &str = "0.6";
const PROTOCOL: u32 = 6;

/// Version 0.6 places large code and uploaded images only on nodes with this label.
pub(crate) const BUNDLE_LABEL: &str = "runtime=bundle";
/// The same for TCP services, workers, and services with a release command.
pub(crate) const WORKLOADS_LABEL: &str = "runtime=workloads";

/// The `backup` of 0.6 demands these. A node that it restores with them has the guards, and does not swap unasked.
pub(crate) const AGE_MARKS: [bool; 3] = [true, true, false];

/// Without this flag in the reply that begins a volume's copy, 0.6 would send the pieces that the copy has already.
pub(crate) const REUSES_PIECES: bool = true;

/// Version 0.6 wraps some entries of the registry in an object with one of these kinds. It also reads them plain.
const ENVELOPE_KINDS: [&str; 5] = ["entry:2", "entry:3", "entry:4", "entry:5", "entry:6"];

/// A JSON object with further members.
#[derive(Serialize)]
struct Extended<T> {
    #[serde(flatten)]
    own: T,
    #[serde(flatten)]
    constants: Value,
}

/// The protocol of a node that tells no number.
pub(super) fn protocol_of(version: &str) -> u32 {
    if version.starts_with("0.6.") { PROTOCOL } else { 0 }
}

/// The gossip key `n`.
pub(super) fn about(own: &About) -> impl Serialize {
    let constants = json!({
        "max_message_bytes": MAX_LARGE_MESSAGE_BYTES,
        "has_schedules": true,
        "has_hash_tree": true,
        "has_services": true,
        "has_bundles": true,
        "has_workloads": true,
        "runs_commands": true,
        // Without these three, a node of 0.6 would for good lower its ceilings, drop its guards and stop swapping.
        "new_mesh": true,
        "strict_mesh": true,
        "swapping_mesh": true,
    });
    Extended { own, constants }
}

/// The gossip key `p`. Without the flags, 0.6 would ask this node for no start ahead, and choose other homes than it does.
pub(super) fn profile(own: &Profile) -> impl Serialize {
    Extended { own, constants: json!({"starts_ahead": true, "sums_demand": true}) }
}

/// The answer to `GET /mesh/v1/image-support`, which `deploy` of 0.6 checks.
pub(crate) fn image_support(own: Support) -> impl Serialize {
    Extended { own, constants: json!({"older": [], "commands": true, "workloads": true}) }
}

/// The answer to `GET /mesh/v1/entities`, with a member that the API of 0.6 promises.
pub(crate) fn entities(own: Entities) -> impl Serialize {
    Extended { own, constants: json!({"unshared": []}) }
}

/// The registry entry in an envelope. `None` if the JSON is no envelope.
pub(crate) fn open_envelope(json: &[u8]) -> Option<Json> {
    #[derive(Deserialize)]
    struct Envelope {
        kind: String,
        entry: Json,
    }
    let Envelope { kind, entry } = serde_json::from_slice(json).ok()?;
    ENVELOPE_KINDS.contains(&kind.as_str()).then_some(entry)
}

/// What a failed trial has done to its volume, from a reply that lacks `volume_outcome`.
pub(crate) fn volume_outcome(reply: &v1::TrialReply) -> String {
    match reply.why_no_undo.as_str() {
        _ if reply.volume_is_unchanged => "its volume is as it was".to_owned(),
        "" => "what it has written to its volume may stay".to_owned(),
        why => format!("what it has written to its volume stays: {why}"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::peers::protocol::{Mismatch, Release};

    /// Version 0.6 drops a value that has a member twice, which a `Value` would hide.
    fn sent(value: impl Serialize) -> Value {
        let text = serde_json::to_string(&value).unwrap();
        let read: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(read.to_string().len(), text.len(), "{text}");
        read
    }

    #[test]
    fn a_node_of_0_6_hears_every_flag_that_it_would_send_itself() {
        let own = About { instance: "i".to_owned(), release: Release::own(), ..About::default() };
        let heard = json!({
            "instance": "i", "api": "", "version": embermesh_types::RELEASE, "protocol": 7, "memory_mb": 0, "zone": "",
            "max_message_bytes": 83_886_080, "has_schedules": true, "has_hash_tree": true, "has_services": true,
            "new_mesh": true, "strict_mesh": true, "swapping_mesh": true, "has_bundles": true, "runs_commands": true,
            "has_workloads": true,
        });
        assert_eq!(sent(about(&own)), heard);
        let heard = sent(profile(&Profile::default()));
        assert_eq!([&heard["starts_ahead"], &heard["sums_demand"]], [true, true]);
    }

    #[test]
    fn a_command_of_0_6_hears_that_the_mesh_takes_all_images_and_workloads() {
        let heard = json!({"archs": [], "older": [], "commands": true, "workloads": true});
        assert_eq!(sent(image_support(Support::default())), heard);
    }

    #[test]
    fn a_node_without_a_number_is_accepted_only_if_its_version_is_0_6() {
        let mismatch = |about: Value| serde_json::from_str::<About>(&about.to_string()).unwrap().release.mismatch();
        assert_eq!(mismatch(json!({"version": "0.6.0", "has_bundles": true})), None);
        for version in ["0.5.0", "0.1.0", "0.60.0", ""] {
            assert_eq!(mismatch(json!({"version": version})), Some(Mismatch::TooOld { install: "0.6" }), "{version}");
        }
    }
}
