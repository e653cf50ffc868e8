//! Puts the code that came with `/init` into the container's folder, and tells beforehand whether that can work.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use base64::read::DecoderReader;

use super::archive::{self, ArchiveFormat};
use super::{Contents, Runtime, contents, diagnose, names};
use crate::contract::InitRequest;

const EXECUTABLE: u32 = 0o755;
const READABLE: u32 = 0o644;
/// Each decomposed name is searched for in all texts. Only a container, which can be killed, does so for more.
const FEW_SPELLINGS: usize = 32;
const HEAD_BYTES: usize = 512;

/// Refuses code that no container of that runtime could start. Reads a whole archive, which blocks the thread.
pub fn check_code(runtime: Runtime, main: &str, code: &[u8]) -> Result<(), String> {
    match (runtime, ArchiveFormat::of(code)) {
        (Runtime::Builtin, _) => Ok(()),
        (Runtime::Native | Runtime::ActionLoop, _) => check_executable(code),
        (_, None) => check_source(code),
        (_, Some(format)) => {
            archive::list(format, code).map_err(|e| format!("the archive can't be unpacked: {e}"))?.check(runtime, main)
        }
    }
}

/// Writes the code as an executable file.
pub(super) fn write_executable(init: &InitRequest<'_>, path: &Path) -> Result<(), String> {
    if init.code.as_str().is_empty() {
        return Err("`code` is empty: give the executable, in base64 with `binary` true, or a script".to_owned());
    }
    let mut file = create(path, EXECUTABLE)?;
    copy(init, &mut file).map_err(|e| write_error(path, &e))?;
    let mut head = [0; HEAD_BYTES];
    let read = File::open(path).and_then(|mut file| file.read(&mut head)).map_err(|e| write_error(path, &e))?;
    check_executable(&head[..read])
}

/// The format of the code, if it is an archive.
pub(super) fn archive_format(init: &InitRequest<'_>) -> Option<ArchiveFormat> {
    let code = init.code.as_str();
    let head = init.binary().then(|| code.get(..HEAD_BYTES).unwrap_or(code))?;
    ArchiveFormat::of(&STANDARD.decode(head).ok()?)
}

/// Unpacks the code into `folder`, by way of a file: a second copy might not fit into the container's memory. Returns the
/// folder of the action.
pub(super) fn unpack(
    init: &InitRequest<'_>,
    format: ArchiveFormat,
    runtime: Runtime,
    folder: &Path,
) -> Result<PathBuf, String> {
    // The agent may have begun to fill the folder.
    fs::remove_dir_all(folder).ok();
    let path = folder.with_extension("archive");
    let mut file = create(&path, READABLE)?;
    let written = fs::remove_file(&path).and_then(|()| copy(init, &mut file)).and_then(|()| file.rewind());
    written.map_err(|e| write_error(&path, &e))?;
    unpack_from(BufReader::new(file), format, runtime, init.main.as_str(), folder, usize::MAX)
}

/// Unpacks an archive as a container would. Returns the folder of the action.
pub fn unpack_code(runtime: Runtime, main: &str, code: File, folder: &Path) -> Result<PathBuf, String> {
    let mut code = BufReader::new(code);
    let head = code.fill_buf().map_err(|error| format!("the code can't be read: {error}"))?;
    let format = ArchiveFormat::of(head).ok_or("the code is no archive")?;
    unpack_from(code, format, runtime, main, folder, FEW_SPELLINGS)
}

/// Returns the folder of the action in an unpacked bundle.
pub fn find_top(runtime: Runtime, main: &str, folder: &Path) -> Result<PathBuf, String> {
    let contents = Contents::near_top(folder, main).map_err(|error| format!("its folder can't be read: {error}"))?;
    let top = contents.top(runtime, main).map_err(|found| contents::lacks_entry(runtime, &found))?;
    Ok(folder.iter().chain(top).collect())
}

fn unpack_from(
    archive: impl Read + Seek,
    format: ArchiveFormat,
    runtime: Runtime,
    main: &str,
    folder: &Path,
    most_spellings: usize,
) -> Result<PathBuf, String> {
    let contents = archive::unpack(format, archive, folder)
        .map_err(|e| format!("There was an error uncompressing the action archive: {e}"))?;
    let top = contents.top(runtime, main).map_err(|found| contents::lacks_entry(runtime, &found))?;
    names::compose(&contents, folder, top, most_spellings).map_err(|e| write_error(folder, &e))?;
    Ok(folder.iter().chain(top).collect())
}

/// Writes the code as a source file. Only UTF-16 is converted: other encodings are left to the interpreter.
pub(super) fn write_source(init: &InitRequest<'_>, path: &Path) -> Result<(), String> {
    if init.code.as_str().is_empty() {
        return Err("`code` is empty: give the source text".to_owned());
    }
    let mut source = Vec::new();
    copy(init, &mut source).map_err(|e| write_error(path, &e))?;
    check_source(&source)?;
    let source = from_utf16(&source).unwrap_or(source);
    create(path, READABLE)?.write_all(&source).map_err(|e| write_error(path, &e))
}

fn check_executable(code: &[u8]) -> Result<(), String> {
    match diagnose::other_file(code) {
        Some(what) => Err(format!("the code is {what}: give the executable file itself, or a script")),
        None => Ok(()),
    }
}

fn check_source(code: &[u8]) -> Result<(), String> {
    if let Some(what) = diagnose::other_file(code) {
        return Err(format!("the code is {what}, which is not supported: give a source file, a zip or a tar.gz"));
    }
    if code.starts_with(b"\x7fELF") {
        return Err(
            "the code is a program, not source: give it the kind native:default or actionloop:default".to_owned()
        );
    }
    Ok(())
}

/// Converts UTF-16 with a byte-order mark to UTF-8. Windows editors save it as "Unicode", and no interpreter reads it.
fn from_utf16(source: &[u8]) -> Option<Vec<u8>> {
    let unit: fn([u8; 2]) -> u16 = match source {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let units = source[2..].as_chunks().0.iter().copied().map(unit);
    char::decode_utf16(units).collect::<Result<String, _>>().ok().map(String::into_bytes)
}

/// Writes a support file, such as a launcher.
pub(super) fn write_file(path: &Path, text: &str) -> Result<(), String> {
    create(path, READABLE)?.write_all(text.as_bytes()).map_err(|e| write_error(path, &e))
}

fn create(path: &Path, mode: u32) -> Result<File, String> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(write_error(path, &e)),
        _ => {}
    }
    OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(path).map_err(|e| write_error(path, &e))
}

/// Decodes in chunks, because the code may be almost as large as the container's memory.
fn copy(init: &InitRequest<'_>, to: &mut impl Write) -> io::Result<()> {
    let code = init.code.as_str().as_bytes();
    if !init.binary() {
        return to.write_all(code);
    }
    io::copy(&mut DecoderReader::new(code, &STANDARD), to).map(drop)
}

fn write_error(path: &Path, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::InvalidData {
        return format!("`binary` is true and the code is not base64: {error}");
    }
    format!(
        "cannot write the code to {}: {error}; check the container's folder and its limit on file sizes",
        path.display()
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn init(json: &str) -> InitRequest<'_> {
        InitRequest::parse(json.as_bytes()).unwrap()
    }

    #[test]
    fn base64_becomes_an_executable_file_and_replaces_one_that_is_there() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("exec");
        fs::write(&path, "old").unwrap();
        write_executable(&init(r#"{"value":{"code":"IyEvYmluL3NoCg==","binary":true}}"#), &path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "#!/bin/sh\n");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, EXECUTABLE);
    }

    #[test]
    fn source_is_kept_byte_by_byte_but_for_utf_16() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("source");
        for (given, kept) in [
            (&b"# coding: latin-1\r\nx = '\xfc'"[..], &b"# coding: latin-1\r\nx = '\xfc'"[..]),
            (b"\xff\xfex\0\xfc\0", "xü".as_bytes()),
            (b"\xfe\xff\0x\0\xfc", "xü".as_bytes()),
        ] {
            let code = STANDARD.encode(given);
            write_source(&init(&format!(r#"{{"value":{{"code":"{code}","binary":true}}}}"#)), &path).unwrap();
            assert_eq!(fs::read(&path).unwrap(), kept);
        }
    }

    #[test]
    fn what_is_no_code_is_refused_with_the_reason() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("source");
        for (json, expected) in [
            (r#"{"value":{"code":""}}"#, "empty"),
            (r#"{"value":{"code":"!!!","binary":true}}"#, "not base64"),
            (r#"{"value":{"code":"QlpoOQ==","binary":true}}"#, "bzip2 archive"),
            (r#"{"value":{"code":"f0VMRgI=","binary":true}}"#, "a program"),
        ] {
            let error = write_source(&init(json), &path).unwrap_err();
            assert!(error.contains(expected), "{json}: {error}");
        }
        let zip = write_executable(&init(r#"{"value":{"code":"UEsDBAo=","binary":true}}"#), &path).unwrap_err();
        assert!(zip.contains("a zip archive"), "{zip}");
        assert!(write_executable(&init(r#"{"value":{}}"#), &path).unwrap_err().contains("empty"));
    }
}
