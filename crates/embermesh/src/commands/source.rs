//! Reads the code that a command's FILE names: a file, a folder or `builtin:NAME`.

use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::Path;

use embermesh_action::proxy::{ArchiveFormat, UnpackError, list, unpack_large};

use super::CommandError;
use super::bundle::{Bundle, TAR_BLOCK_BYTES};
use super::cache::Slot;
use super::code::{MAX_CODE_BYTES, is_builtin};
use super::folder::{self, Listing, apart, unreadable, unusable};
use crate::commands::cli::app_file::APP_FILE;
use crate::commands::cli::deploy::PackArgs;
use crate::commands::client::Client;
use crate::commands::output::Output;

#[derive(Clone)]
pub(super) struct Source<'a> {
    pub(super) file: &'a str,
    /// The file's content, a folder's zip archive, or a bundle's outline. Empty for a built-in action.
    pub(super) bytes: Vec<u8>,
    pub(super) bundle: Option<Bundle>,
    /// The bundle's hash, once it is uploaded.
    pub(super) uploaded: Option<String>,
}

impl<'a> Source<'a> {
    pub(super) async fn read(file: &'a str, args: &PackArgs, output: &mut Output<'_>) -> Result<Self, CommandError> {
        if is_folder(file) {
            let listing = listing_of(file, args)?;
            listing.remarks(file, false).iter().for_each(|remark| output.remark(remark));
            return Self::of_listing(file, listing).await;
        }
        if args.allow_home || args.follow_links || !args.exclude.is_empty() {
            return Err(CommandError::Usage(format!(
                "--allow-home, --exclude and --follow-links need a folder, and `{file}` is none"
            )));
        }
        let name = file.to_owned();
        Self::new(file, apart(move || pack_file(&name)).await)
    }

    pub(super) async fn of_listing(file: &'a str, listing: Listing) -> Result<Self, CommandError> {
        Self::new(file, apart(move || folder::pack(listing)).await)
    }

    /// For code that has to go within the action's JSON.
    pub(super) fn small(file: &'a str) -> Result<Self, CommandError> {
        let packed =
            if is_folder(file) { folder::pack(listing_of(file, &PackArgs::default())?) } else { pack_file(file) };
        Self::new(file, packed)?.without_bundle("for this command")
    }

    /// An archive that is small, but unpacks to much, is taken as it is.
    pub(super) fn without_bundle(self, purpose: &str) -> Result<Self, CommandError> {
        let Self { file, bundle: Some(_), .. } = self else { return Ok(self) };
        match read_start(file.as_ref()) {
            Ok((bytes, true)) => Self::new(file, Ok((bytes, None))),
            _ => Err(unusable(too_large(file, purpose))),
        }
    }

    /// Uploads a bundle, unless `rehearse` finds that the code would be refused afterwards.
    pub(super) async fn upload<T>(
        &mut self,
        rehearse: impl FnOnce(Self) -> Result<T, CommandError>,
        client: &Client,
        namespace: &str,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let Some(bundle) = &self.bundle else { return Ok(()) };
        rehearse(self.clone())?;
        self.uploaded = Some(Box::pin(bundle.upload(client, namespace, output)).await?);
        Ok(())
    }

    fn new(file: &'a str, packed: io::Result<(Vec<u8>, Option<Bundle>)>) -> Result<Self, CommandError> {
        packed.map(|(bytes, bundle)| Self { file, bytes, bundle, uploaded: None }).map_err(unusable)
    }
}

pub(super) fn is_folder(file: &str) -> bool {
    !is_builtin(file) && Path::new(file).is_dir()
}

pub(super) fn listing_of(folder: &str, args: &PackArgs) -> Result<Listing, CommandError> {
    if !args.allow_home && folder::holds_home(folder.as_ref()) {
        return Err(CommandError::Usage(format!(
            "`{folder}` holds your whole home folder, with its keys: give the project's folder, or --allow-home"
        )));
    }
    let mut listing = Listing::of(folder.as_ref(), args).map_err(unusable)?;
    if let Some(file) = listing.program_with_key() {
        return Err(CommandError::Input(format!(
            "`{file}` has a private key, and the app may need that file: move the key to a secret, or decide with --exclude \
             '/{file}' to leave the file out, or '!/{file}' to pack it"
        )));
    }
    // The command in an app's settings may need no files.
    if listing.entries.is_empty() && listing.folder().join(APP_FILE).exists() {
        listing.add_empty_folder();
    } else if listing.files().next().is_none() {
        let remarks = listing.remarks(folder, false).join("\n");
        return Err(CommandError::Input(format!("the folder `{folder}` is empty: an action needs code\n{remarks}")));
    }
    Ok(listing)
}

fn pack_file(file: &str) -> io::Result<(Vec<u8>, Option<Bundle>)> {
    if is_builtin(file) {
        return Ok(Default::default());
    }
    let path = Path::new(file);
    let (bytes, is_whole) = read_start(path).map_err(unreadable(path))?;
    let swells = |format| matches!(list(format, &bytes), Err(UnpackError::TooLarge | UnpackError::TooManyEntries));
    match ArchiveFormat::of(&bytes) {
        _ if bytes.is_empty() => Err(io::Error::other(format!("`{file}` is empty: an action needs code"))),
        Some(format) if path.is_file() && (!is_whole || swells(format)) => folder::pack(unpack(format, file)?),
        _ if is_whole => Ok((bytes, None)),
        Some(_) => Err(too_large(file, "for a pipe: save it as a file")),
        None => Err(too_large(
            file,
            "for a single file: a folder with Python, Node.js or a server (`deploy --run`) may be larger",
        )),
    }
}

/// Also returns whether that is the whole file, which it is within the limit.
fn read_start(path: &Path) -> io::Result<(Vec<u8>, bool)> {
    let (file, mut bytes) = (File::open(path)?, Vec::new());
    // A pipe tells no length.
    let most = if file.metadata()?.len() > MAX_CODE_BYTES { TAR_BLOCK_BYTES } else { MAX_CODE_BYTES + 1 };
    let is_whole = (file.take(most).read_to_end(&mut bytes)? as u64) < most;
    Ok((bytes, is_whole))
}

/// As a folder, an archive loses its times and its order, so only its changed files make new pieces.
fn unpack(format: ArchiveFormat, file: &str) -> io::Result<Listing> {
    let slot = Slot::take("archive")?;
    slot.clear()?;
    if let Err(error) = unpack_large(format, BufReader::new(File::open(file)?), &slot.folder()) {
        slot.clear()?;
        return Err(io::Error::other(format!(
            "`{file}` can't be unpacked into `{}`: {error}",
            slot.folder().display()
        )));
    }
    Listing::of_archive(slot)
}

fn too_large(file: &str, purpose: &str) -> io::Error {
    io::Error::other(format!("`{file}` is larger than {} MB, which is the limit {purpose}", MAX_CODE_BYTES >> 20))
}
