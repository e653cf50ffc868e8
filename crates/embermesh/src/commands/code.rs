//! Turns an action's code into its `exec` object, and back.

use std::io::IsTerminal as _;
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use embermesh_action::proxy::{ArchiveFormat, Runtime, list, other_file};
use embermesh_types::action::Kind;
use embermesh_types::bundle::END_OF_ARCHIVE;
use serde_json::{Value, json};

use super::bundle::Download;
use super::source::Source;
use super::{CommandError, Exit, kind};
use crate::commands::output::Output;

/// The node's limit on code within an action's JSON.
pub(super) const MAX_CODE_BYTES: u64 = 48 << 20;

pub(super) const KINDS: &str = "python:default, nodejs:default, native:default (an executable made with the SDK), actionloop:default \
     (an ActionLoop executable) or builtin:1";

pub(super) const BLACKBOX: &str = "blackbox";
const BUILTIN: &str = "builtin:";
const PYTHON: &str = "python:";
const CODING: &[u8] = b"coding";

/// The `exec` object of a file or folder that tells its kind.
pub(crate) fn exec_of(path: &Path) -> Result<Value, CommandError> {
    exec(None, Source::small(&path.to_string_lossy())?, None, None)
}

/// The `exec` object of a service that runs a command in a folder, and whose callers need no key.
pub(crate) fn public_server_exec(folder: &Path, run: &str) -> Result<Value, CommandError> {
    service_exec(json!({"run": run, "public": true}), None, Some(Source::small(&folder.to_string_lossy())?))
}

/// Builds an action's `exec` object. The previous kind, `before`, is kept unless `kind` or the file indicates another.
pub(super) fn exec(
    before: Option<&str>,
    source: Source<'_>,
    kind: Option<&str>,
    main: Option<&str>,
) -> Result<Value, CommandError> {
    let Source { file, bytes, uploaded, .. } = source;
    if let Some(builtin) = file.strip_prefix(BUILTIN) {
        return builtin_exec(builtin, kind, main);
    }
    let told = || before.map_or_else(|| kind::told(file, &bytes), |before| kind::kept_or_told(before, file, &bytes));
    let kind = kind.or_else(told);
    check_format(file, &bytes, kind)?;
    let kind = kind
        .ok_or_else(|| CommandError::Usage(format!("the kind of `{file}` can't be detected: give --kind {KINDS}")))?;
    let mut exec = json!({ "kind": kind });
    match uploaded {
        Some(hash) => exec["bundle"] = hash.into(),
        None if kind.starts_with(PYTHON) && names_encoding(&bytes) => set_binary(&mut exec, &bytes),
        None => set_code(&mut exec, bytes),
    }
    if let Some(main) = main {
        exec["main"] = main.into();
    }
    Ok(exec)
}

/// Builds the `exec` object of a blackbox action. The image interprets the code, so its format is not checked.
pub(super) fn image_exec(image: &str, source: Option<Source<'_>>, main: Option<&str>) -> Result<Value, CommandError> {
    let mut exec = json!({ "kind": BLACKBOX, "image": image });
    if let Some(source) = source {
        let Source { file, bytes, .. } = source.without_bundle("for code beside an image: put it into the image")?;
        if is_builtin(file) {
            return Err(CommandError::Usage(format!("`{file}` ships with Embermesh: leave --image out")));
        }
        set_code(&mut exec, bytes);
    }
    if let Some(main) = main {
        exec["main"] = main.into();
    }
    Ok(exec)
}

/// Builds the `exec` object of a service. With `null` for its settings, it keeps them.
pub(super) fn service_exec(
    settings: Value,
    image: Option<&str>,
    source: Option<Source<'_>>,
) -> Result<Value, CommandError> {
    let mut exec = json!({ "kind": Kind::Service, "service": settings, "image": image });
    if let Some(Source { file, bytes, uploaded, .. }) = source {
        if ArchiveFormat::of(&bytes).is_none() {
            return Err(CommandError::Input(format!(
                "a service needs a folder, a zip or a tar.gz, and `{file}` is none: give its folder, or --kind for a function"
            )));
        }
        match uploaded {
            Some(hash) => exec["bundle"] = hash.into(),
            None => set_binary(&mut exec, &bytes),
        }
    }
    Ok(exec)
}

/// Prints the code in an `exec` object as it was uploaded. A bundle is a tar archive.
pub(super) async fn print(exec: &Value, node: Download<'_>, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let no_text = |file| CommandError::Usage(format!("the code is no text: send it to a file, as in `> {file}`"));
    if let Some(hash) = exec["bundle"].as_str() {
        if std::io::stdout().is_terminal() {
            return Err(no_text("code.tar"));
        }
        let manifest = node.manifest(hash).await?;
        node.pieces(&Vec::from_iter(manifest.pieces()), |_, bytes| output.bytes(bytes)).await?;
        output.bytes(&END_OF_ARCHIVE)?;
        return Ok(Exit::Ok);
    }
    let code = exec["code"]
        .as_str()
        .ok_or_else(|| CommandError::Input(format!("this action of kind {} has no code", exec["kind"])))?;
    if exec["binary"] != true && std::io::stdout().is_terminal() {
        output.line(code)?;
    } else if exec["binary"] != true {
        output.bytes(code.as_bytes())?;
    } else if std::io::stdout().is_terminal() {
        return Err(no_text("code.zip"));
    } else {
        output.bytes(
            &BASE64_STANDARD
                .decode(code)
                .map_err(|error| CommandError::Input(format!("the node sent damaged code: {error}")))?,
        )?;
    }
    Ok(Exit::Ok)
}

pub(super) fn is_builtin(file_or_kind: &str) -> bool {
    file_or_kind.starts_with(BUILTIN)
}

/// Refuses a file that the kind can't run. An image takes anything.
fn check_format(file: &str, bytes: &[u8], kind: Option<&str>) -> Result<(), CommandError> {
    let Some(what) = other_file(bytes).filter(|_| kind != Some(BLACKBOX)) else { return Ok(()) };
    match (ArchiveFormat::of(bytes), kind.map(str::parse)) {
        (Some(_), Some(Ok(Kind::Python | Kind::NodeJs))) => Ok(()),
        (Some(_), Some(_)) => Err(CommandError::Input(format!(
            "`{file}` is {what} or a folder, which only python:default and nodejs:default take: give the executable itself"
        ))),
        (Some(format), None) => {
            let contents =
                list(format, bytes).map_err(|e| CommandError::Input(format!("`{file}` can't be unpacked: {e}")))?;
            Err(CommandError::Usage(format!(
                "the kind of `{file}` can't be detected, since it has no __main__.py, main.py, package.json or index.js at \
                 its top or in its only folder: add one, or give --kind nodejs:default and --main FILE.FUNCTION, or \
                 `deploy --run COMMAND` for a web server; {}",
                contents.top(Runtime::Python, "").err().unwrap_or_default()
            )))
        }
        (None, _) => Err(CommandError::Input(format!(
            "`{file}` is {what}: give a source file, an executable, a folder, a zip or a tar.gz"
        ))),
    }
}

fn builtin_exec(name: &str, kind: Option<&str>, main: Option<&str>) -> Result<Value, CommandError> {
    if let Some(kind) = kind.filter(|kind| !kind.starts_with(BUILTIN)) {
        return Err(CommandError::Usage(format!(
            "`{BUILTIN}{name}` ships with Embermesh and has no kind `{kind}`; for a file of that name write ./{BUILTIN}{name}"
        )));
    }
    if main.is_some() || name.is_empty() {
        return Err(CommandError::Usage(format!("write {BUILTIN}NAME without --main, e.g. {BUILTIN}echo")));
    }
    Ok(json!({ "kind": kind.unwrap_or("builtin:1"), "main": name }))
}

/// Whether the first two lines may declare an encoding (PEP 263). Python then uses that encoding instead of UTF-8.
fn names_encoding(source: &[u8]) -> bool {
    let mut lines = source.split(|byte| matches!(byte, b'\n' | b'\r')).filter(|line| !line.is_empty());
    let mut names = || lines.next().is_some_and(|line| line.windows(CODING.len()).any(|word| word == CODING));
    names() || names()
}

fn set_code(exec: &mut Value, bytes: Vec<u8>) {
    match String::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => {
            exec["code"] = text.into();
            exec["binary"] = false.into();
        }
        Ok(text) => set_binary(exec, text.as_bytes()),
        Err(e) => set_binary(exec, e.as_bytes()),
    }
}

fn set_binary(exec: &mut Value, bytes: &[u8]) {
    exec["code"] = BASE64_STANDARD.encode(bytes).into();
    exec["binary"] = true.into();
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::commands::Exit;

    fn exec(file: &str, kind: Option<&str>, main: Option<&str>) -> Result<Value, CommandError> {
        super::exec(None, Source::small(file)?, kind, main)
    }

    fn file(name: &str, content: &[u8]) -> (tempfile::TempDir, String) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        let path = path.to_str().unwrap().to_owned();
        (folder, path)
    }

    #[test]
    fn the_file_tells_the_kind() {
        let cases: [(&str, &[u8], &str); 6] = [
            ("a.py", b"def main(args): return {}", "python:default"),
            ("a.js", b"function main() {}", "nodejs:default"),
            ("a.MJS", b"export {}", "nodejs:default"),
            ("a.cjs", b"exports.main = 1", "nodejs:default"),
            ("hello", b"\x7fELF\x02\x01\x01\x00", "native:default"),
            ("hello.bin", b"\x7fELF\x02\x01\x01\x00", "native:default"),
        ];
        for (name, content, kind) in cases {
            let (_folder, path) = file(name, content);
            assert_eq!(exec(&path, None, None).unwrap()["kind"], kind, "{name}");
            assert_eq!(exec(&path, Some("actionloop:default"), None).unwrap()["kind"], "actionloop:default");
        }
    }

    #[test]
    fn a_file_that_tells_no_kind_is_a_usage_error_that_lists_them() {
        let (_folder, path) = file("hello.sh", b"#!/bin/sh\n");
        let error = exec(&path, None, None).unwrap_err();
        assert_eq!(error.exit(), Exit::Usage);
        for kind in ["python:default", "nodejs:default", "native:default", "actionloop:default", "builtin:1"] {
            assert!(error.to_string().contains(kind), "{error}");
        }
    }

    #[test]
    fn source_travels_as_text_and_everything_else_in_base64() {
        let (_folder, path) = file("a.py", "print('ü')".as_bytes());
        assert_eq!(
            exec(&path, None, Some("f")).unwrap(),
            json!({"kind": "python:default", "code": "print('ü')", "binary": false, "main": "f"})
        );
        for content in
            [b"\x7fELF\x00".as_slice(), b"# coding: utf-8\r\nx = 1", b"#!/usr/bin/python3\n# coding: latin-1\n'\xfc'"]
        {
            let (_folder, path) = file("a.py", content);
            let exec = exec(&path, None, None).unwrap();
            assert_eq!(exec["binary"], true);
            assert_eq!(BASE64_STANDARD.decode(exec["code"].as_str().unwrap()).unwrap(), content);
        }
    }

    #[test]
    fn an_archive_is_taken_by_interpreters_and_images_only() {
        let (_folder, path) = file("a.zip", b"PK\x03\x04\0");
        assert!(exec(&path, Some("actionloop:default"), None).unwrap_err().to_string().contains("is a zip archive"));
        assert!(exec(&path, None, None).unwrap_err().to_string().contains("can't be unpacked"));
        for kind in [BLACKBOX, "python:3", "nodejs:default"] {
            assert_eq!(exec(&path, Some(kind), None).unwrap()["binary"], true);
        }
    }

    #[test]
    fn a_folder_tells_its_kind_and_the_same_files_make_the_same_code() {
        for (name, kind) in [("__main__.py", "python:default"), ("package.json", "nodejs:default")] {
            let packed = || exec(file(name, b"{}").0.path().to_str().unwrap(), None, None).unwrap();
            assert_eq!(packed()["kind"], kind);
            assert_eq!(packed(), packed());
        }
        let error = exec(file("app.py", b"").0.path().to_str().unwrap(), None, None).unwrap_err().to_string();
        assert!(error.contains("no __main__.py") && error.contains("it has app.py"), "{error}");
    }

    #[test]
    fn registry_and_runtime_know_the_same_built_in_actions() {
        assert_eq!(embermesh_node::actions::registry::BUILTINS, embermesh_action::examples::names());
    }

    #[test]
    fn a_builtin_has_a_name_and_no_code() {
        assert_eq!(exec("builtin:echo", None, None).unwrap(), json!({"kind": "builtin:1", "main": "echo"}));
        for error in [
            exec("builtin:", None, None),
            exec("builtin:echo", Some("python:3"), None),
            exec("builtin:echo", None, Some("x")),
        ] {
            assert_eq!(error.unwrap_err().exit(), Exit::Usage);
        }
    }

    #[test]
    fn code_that_is_missing_empty_or_over_48_mb_is_refused_before_it_is_sent() {
        let (folder, path) = file("a.py", b"");
        assert!(exec(&path, None, None).unwrap_err().to_string().contains("empty"));
        let missing = folder.path().join("b.py");
        let error = exec(missing.to_str().unwrap(), None, None).unwrap_err();
        assert!(error.to_string().contains("b.py") && error.exit() == Exit::Failure, "{error}");

        let large = std::fs::File::create(folder.path().join("c.py")).unwrap();
        large.set_len(MAX_CODE_BYTES + 1).unwrap();
        let error = exec(folder.path().join("c.py").to_str().unwrap(), None, None).unwrap_err();
        assert!(error.to_string().contains("larger than 48 MB"), "{error}");
        large.set_len(MAX_CODE_BYTES).unwrap();
        assert!(exec(folder.path().join("c.py").to_str().unwrap(), None, None).is_ok());
    }
}
