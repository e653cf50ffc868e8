//! Media types: which are JSON, text or binary, and which a caller accepts.

use embermesh_http::Headers;

use crate::api::media_type::MediaType;

/// How a body of some media type is written in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Json,
    Form,
    Text,
    /// As base64.
    Binary,
}

impl Class {
    pub(super) fn of(media_type: &MediaType<'_>) -> Self {
        match (media_type.top(), media_type.syntax()) {
            ("text", _) | ("application", "xml" | "javascript") => Self::Text,
            (_, "json") => Self::Json,
            ("application", "x-www-form-urlencoded") => Self::Form,
            _ => Self::Binary,
        }
    }
}

/// Whether a type is text although OpenWhisk takes it for binary, so that actions return it in either form.
pub(super) fn is_textual(media_type: &MediaType<'_>) -> bool {
    const SYNTAXES: &str = "csv ecmascript graphql javascript json-seq jsonl jsonlines ndjson sh sql toml xml yaml";
    SYNTAXES.split(' ').any(|syntax| syntax == media_type.syntax().trim_start_matches("x-"))
}

/// Whether a browser runs the scripts in a document of this type.
pub(super) fn may_run_scripts(content_type: &[u8]) -> bool {
    MediaType::parse(content_type).is_some_and(|media_type| matches!(media_type.syntax(), "html" | "xml" | "xsl"))
}

/// Whether the request's `Accept` allows the type. The most specific range decides; without a valid one all types do.
pub(super) fn is_accepted(request: &Headers, content_type: &[u8]) -> bool {
    if request.text("accept").is_none_or(|accept| accept == "*/*") {
        return true;
    }
    let Some(offered) = MediaType::parse(content_type) else { return true };
    let ranges = request.get_all("accept").flat_map(|line| line.split(|byte| *byte == b','));
    let ranges: Vec<_> = ranges.filter_map(MediaType::parse).collect();
    let specificity = |range: &MediaType<'_>| match range.essence.strip_suffix("/*") {
        Some("*") => Some(0),
        Some(top) => (top == offered.top()).then_some(1),
        None => (range.essence == offered.essence).then_some(2),
    };
    let allows = |range: &MediaType<'_>| range.parameter("q").is_none_or(|quality| quality.parse() != Ok(0.0));
    let best = ranges.iter().filter_map(|range| Some((specificity(range)?, allows(range)))).max();
    best.map_or(ranges.is_empty(), |(_, allowed)| allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_range_of_accept_decides() {
        for (accept, accepted) in [
            ("text/html,application/xml;q=0.9,*/*;q=0.8", true),
            ("image/png, Text/*", true),
            ("text/*;q=0, text/plain", true),
            ("rubbish", true),
            ("*/*, text/plain;q=0", false),
            ("application/json", false),
        ] {
            let mut request = Headers::default();
            request.append("accept", accept);
            assert_eq!(is_accepted(&request, b"text/plain; charset=UTF-8"), accepted, "{accept}");
        }
    }
}
