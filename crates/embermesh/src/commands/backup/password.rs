//! The password of a folder of backups.

use std::path::Path;
use std::{fs, io};

use embermesh_host::data_dir::sync_folder_of;
use embermesh_types::text;

use super::folder::{Folder, random};
use crate::commands::CommandError;
use crate::output::Output;
use crate::secret_file::SecretFile;

/// The spaces around it, and the file's encoding, do not count.
pub(super) fn read(file: &Path) -> Result<String, CommandError> {
    let text = fs::read(file).and_then(|bytes| text::decode(bytes).map_err(io::Error::other));
    match text.as_deref().map(str::trim) {
        Ok("") => Err(CommandError::Input(format!("{} is empty: write the password into it", file.display()))),
        Ok(password) => Ok(password.to_owned()),
        Err(error) => Err(CommandError::Input(format!("the password in {} can't be read: {error}", file.display()))),
    }
}

/// A new folder gets a random password if the file is missing.
pub(super) fn read_or_make(file: &Path, folder: &Path, output: &mut Output<'_>) -> Result<String, CommandError> {
    let real = |path: &Path| {
        let given = std::path::absolute(path).ok()?;
        given.ancestors().find_map(|part| Some(part.canonicalize().ok()?.join(given.strip_prefix(part).ok()?)))
    };
    if real(file).zip(real(folder)).is_some_and(|(file, folder)| file.starts_with(folder)) {
        let why = "the password would lie in the folder that it protects: give --password-file a file elsewhere";
        return Err(CommandError::Usage(why.to_owned()));
    }
    if file.symlink_metadata().is_err() && !Folder::exists(folder) && Folder::check_unused(folder).is_ok() {
        let write =
            |secret: [u8; 20]| SecretFile::prepare(file)?.write(format!("{}\n", hex::encode(secret)).as_bytes());
        let written = random().and_then(write).and_then(|()| sync_folder_of(file));
        written.map_err(|error| CommandError::Input(format!("{} can't be written: {error}", file.display())))?;
        output.remark(&format!(
            "note: {} has a new password. Keep a copy off this host: without it, nothing can be restored",
            file.display()
        ));
    }
    read(file)
}
