//! The syntax of the labels that nodes have and actions ask for.

use embermesh_core::placement::Dedication;

use crate::json::Json;
use crate::text::shortened;

const MAX_PART_BYTES: usize = 63;
const MOST_WANTED: usize = 16;

/// Parses `key` or `key=value`.
pub fn label(text: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-/@&".contains(c);
    let parts: Vec<_> = text.splitn(2, '=').map(str::trim).collect();
    if parts.iter().all(|part| (1..=MAX_PART_BYTES).contains(&part.len()) && part.chars().all(is_plain)) {
        return Ok(parts.join("="));
    }
    Err(format!(
        "`{}` is no label: write KEY or KEY=VALUE, such as gpu=a10, each of up to {MAX_PART_BYTES} letters, digits and . _ - / @ &",
        shortened(text, 80).escape_debug()
    ))
}

/// Reads a JSON list of labels, or a string of them with commas.
pub fn wanted(value: &Json) -> Result<Vec<String>, String> {
    let text = value.read::<Vec<String>>().map(|list| list.join(",")).or_else(|| value.read());
    let text =
        text.ok_or_else(|| format!("{} is no list of labels, such as [\"gpu=a10\"]", shortened(value.get(), 80)))?;
    let labels = text.split(',').filter(|part| !part.trim().is_empty()).map(label).collect::<Result<Vec<_>, _>>()?;
    if labels.len() > MOST_WANTED {
        return Err(format!("{} labels are asked for: give at most {MOST_WANTED}", labels.len()));
    }
    Ok(labels)
}

/// Parses `LABEL` or `LABEL:PERCENT%`.
pub fn dedication(text: &str) -> Result<Dedication, String> {
    let (name, share) = text.split_once(':').unwrap_or((text, "100"));
    let percent = share.trim().trim_end_matches('%').trim().parse().ok().filter(|percent| (1..=100).contains(percent));
    let percent = percent.ok_or_else(|| format!("`{share}` is no share: write 1% to 100%, as in concurrent:50%"))?;
    Ok(Dedication { label: label(name)?, percent })
}

/// The label of the processor that an ELF executable is built for, by Rust's names. `None` for any other code, and for
/// 32-bit programs, which more than one processor runs.
pub fn arch_of(code: &[u8]) -> Option<&'static str> {
    match code.strip_prefix(b"\x7fELF\x02")?.get(13..15)? {
        [62, 0] => Some("arch=x86_64"),
        [183, 0] => Some("arch=aarch64"),
        [243, 0] => Some("arch=riscv64"),
        [21, 0] | [0, 21] => Some("arch=powerpc64"),
        [0, 22] => Some("arch=s390x"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn labels_are_read_from_a_list_or_a_string_with_any_spaces() {
        for json in [r#"["gpu=a10", "ssd"]"#, r#"" gpu = a10, ssd,""#] {
            assert_eq!(wanted(&Json::parse(json).unwrap()).unwrap(), ["gpu=a10", "ssd"]);
        }
        for json in [r#""gpu=""#, r#""a=b=c""#, r#""gpu a10""#, r#"{"gpu":"a10"}"#, "true"] {
            assert!(wanted(&Json::parse(json).unwrap()).is_err(), "{json}");
        }
    }

    #[test]
    fn a_dedication_has_the_whole_node_unless_it_names_a_share() {
        assert_eq!(["gpu", "gpu:50%", "gpu: 5"].map(|text| dedication(text).unwrap().percent), [100, 50, 5]);
        assert!(["gpu:0%", "gpu:101", "gpu:0.5", ":5"].iter().all(|text| dedication(text).is_err()));
    }

    #[test]
    fn this_program_is_built_for_this_processor() {
        let own = std::fs::read("/proc/self/exe").unwrap();
        assert_eq!(arch_of(&own).unwrap(), format!("arch={}", std::env::consts::ARCH));
        assert_eq!([arch_of(b"#!/bin/sh"), arch_of(&own[..19])], [None, None]);
    }
}
