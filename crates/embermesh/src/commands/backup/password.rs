//! The password of a folder of backups.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;
use std::{fs, iter};

use embermesh_host::data_dir::sync_folder_of;
use embermesh_types::text;
use encoding_rs::WINDOWS_1252;
use unicode_normalization::UnicodeNormalization as _;

use super::folder::{Folder, random, real_path};
use crate::commands::CommandError;
use crate::commands::output::{Output, stdio};
use crate::commands::secret_file::SecretFile;

const STDIN: &str = "-";

/// The text of a password's file, without the spaces around it.
pub(super) struct Password(String);

impl Password {
    pub(super) fn read(file: &Path) -> Result<Self, CommandError> {
        if file == Path::new(STDIN) {
            return Self::read_stdin();
        }
        let name = file.display();
        let bytes = fs::read(file)
            .map_err(|error| CommandError::Input(format!("the password in {name} can't be read: {error}")))?;
        Self::decode(&bytes).ok_or_else(|| CommandError::Input(format!("{name} is empty: write the password into it")))
    }

    /// A new folder gets a random password if the file is missing.
    pub(super) fn read_or_make(file: &Path, folder: &Path, output: &mut Output<'_>) -> Result<Self, CommandError> {
        if file == Path::new(STDIN) {
            return Self::read_stdin();
        }
        if real_path(file).starts_with(real_path(folder)) {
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
        Self::read(file)
    }

    /// What a new folder's key comes from: composed Unicode, and lines that end with a bare line feed.
    pub(super) fn canonical(&self) -> String {
        Vec::from_iter(self.with_line_feeds().lines().map(str::trim_end)).join("\n").nfc().collect()
    }

    /// All that a folder's key may come from, the likeliest first. A key may stem from the text as its file had it, not normalised.
    pub(super) fn spellings(&self) -> Vec<String> {
        let lines = self.with_line_feeds();
        let line_ends = [self.0.clone(), lines.replace('\n', "\r\n"), lines];
        let others = line_ends.into_iter().flat_map(|text| [text.clone(), text.nfc().collect(), text.nfd().collect()]);
        let mut all = Vec::new();
        for spelling in iter::once(self.canonical()).chain(others) {
            if !all.contains(&spelling) {
                all.push(spelling);
            }
        }
        all
    }

    fn with_line_feeds(&self) -> String {
        self.0.replace("\r\n", "\n").replace('\r', "\n")
    }

    fn read_stdin() -> Result<Self, CommandError> {
        if io::stdin().is_terminal() {
            let why = "a terminal would show the password: pipe it into `--password-file -`, or name its file";
            return Err(CommandError::Usage(why.to_owned()));
        }
        let mut bytes = Vec::new();
        let unreadable = |error| CommandError::Input(format!("the password on standard input can't be read: {error}"));
        stdio::stdin().read_to_end(&mut bytes).map_err(unreadable)?;
        Self::decode(&bytes).ok_or_else(|| {
            let why = "standard input has no password: pipe it in, or write ./- for a file of that name";
            CommandError::Input(why.to_owned())
        })
    }

    /// `None` if it is empty. Editors on Windows save what is no Unicode in their code page.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let text = text::decode(bytes.to_vec()).unwrap_or_else(|_| WINDOWS_1252.decode(bytes).0.into_owned());
        let text = text.trim();
        (!text.is_empty()).then(|| Self(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const COMPOSED: &str = "Gr\u{fc}n\nline 2";

    /// As files, and as their text before it is normalised.
    fn saved_forms() -> Vec<(Vec<u8>, String)> {
        let texts = [COMPOSED, "Gru\u{308}n\nline 2", "Gr\u{fc}n\r\nline 2", "Gru\u{308}n\r\nline 2"];
        let utf16 = |text: String, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        let files = |text: &str| {
            [
                text.into(),
                format!("{text}\n").into_bytes(),
                format!("\u{feff}{text}\r\n").into_bytes(),
                utf16(format!("\u{feff}{text}\r\n"), u16::to_le_bytes),
                utf16(text.to_owned(), u16::to_be_bytes),
            ]
            .map(|file| (file, text.to_owned()))
        };
        texts.into_iter().flat_map(files).collect()
    }

    #[test]
    fn a_password_is_the_same_however_an_editor_has_saved_it() {
        let others = [b"Gr\xfcn\r\nline 2\r\n".to_vec(), "Gr\u{fc}n \rline 2".into()];
        for file in saved_forms().into_iter().map(|(file, _)| file).chain(others) {
            assert_eq!(Password::decode(&file).unwrap().canonical(), COMPOSED, "{file:?}");
        }
    }

    #[test]
    fn each_saved_form_has_the_spelling_that_an_earlier_version_took_from_any_other() {
        for (file, _) in saved_forms() {
            let spellings = Password::decode(&file).unwrap().spellings();
            assert!(saved_forms().iter().all(|(_, earlier)| spellings.contains(earlier)), "{file:?}");
        }
    }

    #[test]
    fn a_plain_password_costs_one_derivation_of_a_key() {
        assert_eq!(Password::decode(b"word\r\n").unwrap().spellings(), ["word"]);
    }
}
