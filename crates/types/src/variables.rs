//! References to variables within a text, written `$NAME` or `${NAME}`.

use std::ops::Range;

/// The folder of a service's volume.
pub const VOLUME: &str = "EMBERMESH_VOLUME";

/// The names that the text refers to, also in forms that only a shell can replace, such as `${NAME:-default}`.
pub fn named_in(text: &str) -> impl Iterator<Item = &str> {
    text.split('$').skip(1).map(|rest| name_at(rest.trim_start_matches(['{', '('])))
}

pub fn names_volume(text: &str) -> bool {
    named_in(text).any(|name| name == VOLUME)
}

/// Replaces the references to the volume, and nothing else.
pub fn with_volume(text: &str, folder: &str) -> String {
    let mut filled = text.to_owned();
    for reference in text.rmatch_indices('$').filter_map(|(at, _)| volume_at(text, at)) {
        filled.replace_range(reference, folder);
    }
    filled
}

fn volume_at(text: &str, dollar: usize) -> Option<Range<usize>> {
    let rest = &text[dollar + 1..];
    let after = match name_at(rest) {
        VOLUME => &rest[VOLUME.len()..],
        _ => rest.strip_prefix('{')?.strip_prefix(VOLUME)?.strip_prefix('}')?,
    };
    Some(dollar..text.len() - after.len())
}

fn name_at(text: &str) -> &str {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_references_to_the_volume_are_replaced() {
        assert_eq!(with_volume("ä$EMBERMESH_VOLUME/a:${EMBERMESH_VOLUME}b$", "/v"), "ä/v/a:/vb$");
        let others = "$EMBERMESH_VOLUMES ${EMBERMESH_VOLUME:-.} $(PORT)";
        assert_eq!(with_volume(others, "/v"), others);
        assert_eq!(Vec::from_iter(named_in(others)), ["EMBERMESH_VOLUMES", VOLUME, "PORT"]);
    }
}
