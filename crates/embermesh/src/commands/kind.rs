//! Infers an action's kind from its code file.

use std::path::Path;

use embermesh_action::proxy::{ArchiveFormat, Contents, Runtime, list};

const ELF_MAGIC: &[u8] = b"\x7fELF";
const SCRIPT_MAGIC: &[u8] = b"#!";

/// Infers the kind from the file's extension or content.
pub(super) fn told(file: &str, bytes: &[u8]) -> Option<&'static str> {
    if ArchiveFormat::of(bytes).is_some() {
        return kinds_of_archive(bytes).next();
    }
    let ending = Path::new(file).extension().and_then(|e| e.to_str()).map(str::to_ascii_lowercase);
    match ending.as_deref() {
        Some("py") => Some("python:default"),
        Some("js" | "mjs" | "cjs") => Some("nodejs:default"),
        _ if bytes.starts_with(ELF_MAGIC) => Some("native:default"),
        _ => None,
    }
}

/// The kind after a code update: `before` if the file is compatible with it, otherwise the inferred kind.
pub(super) fn kept_or_told<'a>(before: &'a str, file: &str, bytes: &[u8]) -> Option<&'a str> {
    let family = family(before);
    if kinds_of_archive(bytes).any(|kind| kind.starts_with(family)) {
        return Some(before);
    }
    let told = told(file, bytes);
    let script = bytes.starts_with(SCRIPT_MAGIC);
    let stays = match family {
        "builtin" | "sequence" => false,
        // `--main` may name any file, beside which a main.py is only a script.
        "nodejs" if contents_of(bytes).is_some_and(|contents| !contents.is_surely_python()) => true,
        // An executable's protocol can't be inferred from the file, whatever its language.
        "actionloop" | "native" => script || told.is_none_or(|told| told.starts_with("native")),
        // A script keeps the kind only if its shebang names that kind's interpreter.
        _ if told.is_none() && script => first_line(bytes).contains(family.trim_end_matches("js")),
        _ => told.is_none_or(|told| told.starts_with(family)),
    };
    if stays { Some(before) } else { told }
}

/// The kind's name without its version.
pub(super) fn family(kind: &str) -> &str {
    kind.split(':').next().unwrap_or(kind)
}

/// The kinds whose entry point an archive has.
fn kinds_of_archive(bytes: &[u8]) -> impl Iterator<Item = &'static str> {
    let runtimes = contents_of(bytes).into_iter().flat_map(|contents| contents.runtimes());
    runtimes.map(|runtime| if runtime == Runtime::Python { "python:default" } else { "nodejs:default" })
}

fn contents_of(bytes: &[u8]) -> Option<Contents> {
    list(ArchiveFormat::of(bytes)?, bytes).ok()
}

fn first_line(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|b| *b == b'\n').next().unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_code_keeps_the_kind_as_long_as_it_can_be_that() {
        let (elf, main, script) =
            (&b"\x7fELF\x02"[..], &b"def main(args): return {}"[..], &b"#!/usr/bin/env python3\n"[..]);
        for (before, file, bytes, kind) in [
            ("actionloop:1", "loop", elf, Some("actionloop:1")),
            ("actionloop:1", "loop.py", script, Some("actionloop:1")),
            ("native:1", "serve.js", script, Some("native:1")),
            ("actionloop:1", "hello.py", main, Some("python:default")),
            ("python:3", "loop", elf, Some("native:default")),
            ("python:3", "handler", main, Some("python:3")),
            ("python:3", "hello.py", script, Some("python:3")),
            ("python:3", "handler", script, Some("python:3")),
            ("nodejs:20", "handler", script, None),
            ("nodejs:20", "handler", b"#!/usr/bin/env node\n", Some("nodejs:20")),
            ("python:3", "run.sh", b"#!/bin/sh\n", None),
            ("python:3", "a.js", main, Some("nodejs:default")),
            ("builtin:1", "a.py", main, Some("python:default")),
            ("builtin:1", "a", main, None),
        ] {
            assert_eq!(kept_or_told(before, file, bytes), kind, "{before}, {file}");
        }
    }
}
