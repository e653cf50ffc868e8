//! The names of files in archives, as Windows and macOS write them.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use unicode_normalization::{UnicodeNormalization, is_nfc};

use super::contents::Contents;

const MAX_SHOWN_CHARS: usize = 200;
/// Larger files are taken for data, which names no other files.
const MAX_SOURCE_BYTES: u64 = 1 << 20;

/// The name without `.` parts, unless it may lead out of its folder.
pub(super) fn inside(name: &Path) -> Option<PathBuf> {
    let parts = name.components().filter(|part| *part != Component::CurDir);
    parts.map(|part| matches!(part, Component::Normal(_)).then_some(part)).collect()
}

/// A name for a message.
pub(super) fn shown(name: impl AsRef<Path>) -> String {
    let name = name.as_ref().to_string_lossy();
    let more = if name.chars().count() > MAX_SHOWN_CHARS { "…" } else { "" };
    name.chars().take(MAX_SHOWN_CHARS).collect::<String>().replace(char::is_control, "?") + more
}

/// Whether a name that was read in code page 437 looks right: a few accented letters among plain ones. Windows writes
/// zip archives in the code page of its language, and does not say which.
pub(super) fn is_western(name: &str) -> bool {
    name.split(['/', '.']).all(|word| {
        let others: Vec<_> = word.chars().filter(|letter| !letter.is_ascii()).collect();
        2 * others.len() < word.chars().count().max(1) && others.iter().all(|letter| ('À'..='ÿ').contains(letter))
    })
}

/// Renames the unpacked files below `top` whose letters are decomposed. macOS packs `ü` as `u` and an accent, and finds
/// the file by both spellings. Code has the composed one; if it has the other, no name changes.
pub(super) fn compose(contents: &Contents, root: &Path, top: &Path, most_spellings: usize) -> io::Result<()> {
    let below = || contents.entries.iter().filter(|(name, _)| name.starts_with(top) && *name != top);
    let names = below().filter_map(|(path, _)| Some((path, path.file_name()?.to_str().filter(|name| !is_nfc(name))?)));
    let names: Vec<_> = names.collect();
    if names.is_empty() {
        return Ok(());
    }
    let words = names.iter().flat_map(|(_, name)| name.split('.')).filter(|word| !is_nfc(word));
    let spellings: BTreeSet<_> = words.flat_map(|word| [word.to_owned(), escaped(word)]).collect();
    if spellings.len() > most_spellings {
        return Err(io::Error::other("too many names are decomposed"));
    }
    let texts = below().filter(|(name, _)| !name.starts_with(top.join("node_modules")));
    let texts = texts.filter_map(|(name, entry)| match entry.target() {
        Some(target) => target.to_str().map(str::to_owned),
        None if fs::metadata(root.join(name)).ok()?.len() > MAX_SOURCE_BYTES => None,
        None => fs::read_to_string(root.join(name)).ok(),
    });
    let mut texts = texts.filter(|text| text.contains("\\u") || !is_nfc(text));
    if texts.any(|text| spellings.iter().any(|spelling| text.contains(spelling.as_str()))) {
        return Ok(());
    }
    // Files come before their folders.
    for (path, name) in names.iter().rev() {
        let composed = path.with_file_name(name.nfc().collect::<String>());
        if !contents.entries.contains_key(&composed) {
            fs::rename(root.join(path), root.join(composed))?;
        }
    }
    Ok(())
}

/// The word as JSON writes it in ASCII.
fn escaped(word: &str) -> String {
    let unit = |unit: u16| match u8::try_from(unit) {
        Ok(byte) if byte.is_ascii() => char::from(byte).to_string(),
        _ => format!("\\u{unit:04x}"),
    };
    word.encode_utf16().map(unit).collect()
}
