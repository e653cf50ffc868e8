//! Takes the image of `deploy --image` from the user's Docker, and uploads it.
//!
//! It runs the user's `docker` command, which knows their contexts and logins. Where no upload is possible, the action
//! only names its image, and each node pulls that.

mod saved;

use std::collections::BTreeSet;

use std::io;
use std::process::Stdio;
use std::time::Duration;

use embermesh_types::bundle::BundleRef;
use embermesh_types::image::{Support, arch_of, architecture_of};
use embermesh_types::ports;
use embermesh_types::stack::Upload;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use crate::commands::CommandError;
use crate::commands::bundle::{Bundle, Download, large_file};
use crate::commands::cache::Slot;
use crate::commands::client::Client;
use crate::commands::folder::apart;
use crate::commands::output::{Output, visible};

const QUERY: Duration = Duration::from_secs(60);
/// For a pull or a save.
const TRANSFER: Duration = Duration::from_hours(2);
const RECENT_SLOT: &str = "uploaded images";
const MOST_RECENT: usize = 500;
/// The members of an `exec` that fix its image.
const FIELDS: [&str; 3] = ["image_bundle", "image_id", "image_arch"];

pub(super) struct Uploaded {
    pub(super) upload: Upload,
    /// The lowest TCP port of its `EXPOSE`.
    pub(super) port: Option<u16>,
}

/// How an image is taken.
pub(super) struct Terms<'a> {
    pub(super) pull: Pull,
    /// Earlier ones, which the namespace may still have.
    pub(super) uploads: &'a [Upload],
}

/// When the user's Docker pulls an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::commands) enum Pull {
    Never,
    Missing,
    /// Also to renew one that it has pulled before.
    Always,
}

/// What `docker image inspect` says.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Local {
    id: String,
    architecture: String,
    repo_digests: Option<Vec<String>>,
    metadata: Value,
    config: Value,
    /// The option that chooses another variant than Docker would.
    #[serde(skip)]
    variant: Option<String>,
}

/// `None` if the nodes have to pull the image. The user has then been told why.
pub(super) async fn upload(
    client: &Client,
    namespace: &str,
    name: &str,
    terms: Terms<'_>,
    output: &mut Output<'_>,
) -> Result<Option<Uploaded>, CommandError> {
    let Support { archs } = client.get("/mesh/v1/image-support").await?.parse()?;
    let local = match Local::obtain(name, &archs, terms.pull, output).await {
        Ok(local) => local,
        Err(why) if terms.pull == Pull::Never => {
            return Err(CommandError::Input(format!(
                "image `{name}` can't be uploaded, and no node may pull it, since it has `pull_policy: never`: {why}"
            )));
        }
        Err(why) => return Ok(by_name(name, &why.to_string(), output)),
    };
    let exposed = local.config["ExposedPorts"].as_object().into_iter().flat_map(|ports| ports.keys());
    let port = exposed.filter_map(|port| ports::number(port.trim_suffix("/tcp")).ok()).min();
    if let Some(upload) = terms.uploads.iter().find(|it| it.source_id == local.id && archs.contains(&it.arch))
        && (Download { client, namespace }).manifest(&upload.bundle.hash).await.is_ok()
    {
        return Ok(Some(Uploaded { upload: upload.clone(), port }));
    }
    output.remark(&format!("note: taking `{name}` ({:.19}) from your Docker", local.id));
    let (bundle, id, architecture) = match local.save().await {
        Ok(saved) => saved,
        Err(error) => {
            let why = format!("it can't be saved, which takes twice its size in TMPDIR or else /var/tmp: {error}");
            return match local.may_be_in_registry() {
                _ if terms.pull == Pull::Never => Err(CommandError::Input(format!("image `{name}`: {why}"))),
                true => Ok(by_name(name, &why, output)),
                false => Err(CommandError::Input(format!("image `{name}`: {why}; --no-upload leaves it to the nodes"))),
            };
        }
    };
    match bundle.upload(client, namespace, output).await {
        Err(CommandError::Client(error) | CommandError::Hinted(error, _))
            if matches!(error.status(), Some(StatusCode::PAYLOAD_TOO_LARGE | StatusCode::INSUFFICIENT_STORAGE)) =>
        {
            Ok(by_name(name, &error.to_string(), output))
        }
        hash => {
            let (bundle, arch) = (BundleRef { hash: hash?, bytes: 0 }, arch_of(&architecture).to_owned());
            Ok(Some(Uploaded { upload: Upload { bundle, id, arch, source_id: local.id }, port }))
        }
    }
}

/// Those of this user's last deployments, the newest first. Many apps share an image, and saving one takes long.
pub(super) fn recent_uploads() -> Vec<Upload> {
    Slot::take(RECENT_SLOT).ok().and_then(|slot| slot.record()).unwrap_or_default()
}

pub(super) fn note_uploads<'a>(uploads: impl Iterator<Item = &'a Upload>) {
    let (mut all, mut seen) = (Vec::from_iter(uploads.cloned().chain(recent_uploads())), BTreeSet::new());
    all.retain(|upload| seen.len() < MOST_RECENT && seen.insert(upload.bundle.hash.clone()));
    Slot::take(RECENT_SLOT).iter().for_each(|slot| slot.keep(&all));
}

/// Docker's classic store knows an image by the same id as the mesh, so any machine can tell that it is unchanged.
pub(super) fn upload_in(exec: &Value) -> Option<Upload> {
    let [hash, id, arch] = FIELDS.map(|field| exec[field].as_str().map(str::to_owned));
    Some(Upload { bundle: BundleRef { hash: hash?, bytes: 0 }, source_id: id.clone()?, id: id?, arch: arch? })
}

/// Gives `exec` the upload of the `exec` in `from`, or none if that has none.
pub(in crate::commands) fn copy_upload(from: &Value, exec: &mut Value) {
    let Some(exec) = exec.as_object_mut() else { return };
    for field in FIELDS {
        match from.get(field) {
            Some(value) => exec.insert(field.to_owned(), value.clone()),
            None => exec.remove(field),
        };
    }
}

impl Uploaded {
    pub(super) fn add_to(&self, exec: &mut Value) {
        let Upload { bundle, id, arch, .. } = &self.upload;
        FIELDS.iter().zip([&bundle.hash, id, arch]).for_each(|(field, value)| exec[field] = value.as_str().into());
    }
}

impl Local {
    /// Finds or pulls the image, for one of these processors.
    async fn obtain(name: &str, archs: &BTreeSet<String>, pull: Pull, output: &mut Output<'_>) -> io::Result<Self> {
        let arch = archs.get(std::env::consts::ARCH).or(archs.first());
        let arch = arch.ok_or_else(|| io::Error::other("no live node runs Docker"))?;
        let platform = platform_option(arch);
        docker(&["version"], Stdio::null(), QUERY).await?;
        let local = match Self::inspect(name, None).await {
            Ok(local) if pull != Pull::Always || name.contains('@') || !local.was_pulled() => local,
            Err(error) if pull == Pull::Never => return Err(error),
            present => {
                output.remark(&format!("note: pulling `{name}` with your Docker"));
                match (docker(&["pull", &platform, "--", name], Stdio::null(), TRANSFER).await, present) {
                    (Ok(_), _) => Self::inspect(name, None).await?,
                    (Err(error), Err(_)) => return Err(error),
                    (Err(error), Ok(local)) => {
                        output.remark(&format!("warning: your copy of `{name}` may be outdated: {error}"));
                        local
                    }
                }
            }
        };
        if archs.contains(arch_of(&local.architecture)) {
            return Ok(local);
        }
        // The containerd store keeps several variants under one name, and shows that of its own machine.
        for arch in archs {
            let option = platform_option(arch);
            if Self::inspect(name, Some(&option)).await.is_ok_and(|variant| arch_of(&variant.architecture) == arch) {
                return Ok(Self { variant: Some(option), ..local });
            }
        }
        match local.architecture.as_str() {
            // That store names none for an image that it has only for another machine.
            "" => Ok(local),
            built_for => Err(io::Error::other(format!(
                "yours is built for {built_for}, and the nodes need {platform}; Docker before 28.1 shows no second variant"
            ))),
        }
    }

    async fn inspect(name: &str, variant: Option<&str>) -> io::Result<Self> {
        let args = [&["image", "inspect"], variant.as_slice(), &["--", name]].concat();
        let [local] = serde_json::from_slice(&docker(&args, Stdio::piped(), QUERY).await?)?;
        Ok(local)
    }

    /// Whether the user has certainly neither built nor tagged it, so that another pull undoes nothing of theirs.
    fn was_pulled(&self) -> bool {
        let is_never_tagged = self.metadata["LastTagTime"].as_str().is_some_and(|time| time.starts_with("0001-"));
        is_never_tagged && self.may_be_in_registry()
    }

    fn may_be_in_registry(&self) -> bool {
        self.repo_digests.as_ref().is_some_and(|digests| !digests.is_empty())
    }

    /// Returns the bundle, the image's id in it, and its architecture.
    async fn save(&self) -> io::Result<(Bundle, String, String)> {
        let (saved, mut upload) = (large_file()?, large_file()?);
        // By its id, because the tag may move meanwhile.
        let args = [&["save"], self.variant.as_deref().as_slice(), &[&self.id]].concat();
        docker(&args, saved.try_clone()?.into(), TRANSFER).await?;
        let repack = move || {
            let (id, config) = saved::repack(saved, &mut upload)?;
            Ok((Bundle::of_tar(upload)?, id, config.architecture))
        };
        apart(repack).await
    }
}

fn platform_option(arch: &str) -> String {
    format!("--platform=linux/{}", architecture_of(arch))
}

fn by_name(name: &str, why: &str, output: &mut Output<'_>) -> Option<Uploaded> {
    output.remark(&format!(
        "warning: `{name}` is not uploaded: {}\nwarning: each node takes it from its own Docker or a registry, without \
         your login, so nodes and rollbacks may run different builds",
        visible(why)
    ));
    None
}

pub(in crate::commands) async fn docker(args: &[&str], stdout: Stdio, patience: Duration) -> io::Result<Vec<u8>> {
    let failed = |why: String| io::Error::other(format!("`docker {}` {why}", args[0]));
    let mut command = Command::new("docker");
    command.args(args).stdin(Stdio::null()).stdout(stdout).stderr(Stdio::piped()).kill_on_drop(true);
    let child = command.spawn().map_err(|error| failed(format!("can't be run here: {error}")))?;
    let ended = timeout(patience, child.wait_with_output()).await;
    let ended = ended.map_err(|_| failed(format!("took longer than {patience:?}")))??;
    match ended.status.success() {
        true => Ok(ended.stdout),
        false => Err(failed(format!("says: {}", String::from_utf8_lossy(&ended.stderr).trim()))),
    }
}
