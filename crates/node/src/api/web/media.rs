//! Media types: which are JSON, text or binary, and which a caller accepts.

use embermesh_http::Headers;
use mime::Mime;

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
    pub(super) fn of(media_type: &Mime) -> Self {
        let syntax = media_type.suffix().unwrap_or(media_type.subtype());
        match (media_type.type_().as_str(), syntax.as_str()) {
            ("text", _) | ("application", "xml" | "javascript") => Self::Text,
            (_, "json") => Self::Json,
            ("application", "x-www-form-urlencoded") => Self::Form,
            _ => Self::Binary,
        }
    }
}

pub(super) fn parse(content_type: impl AsRef<[u8]>) -> Option<Mime> {
    match str::from_utf8(content_type.as_ref()).ok()?.trim() {
        // The usual type needs no allocation.
        "application/json" => Some(mime::APPLICATION_JSON),
        other => other.parse().ok(),
    }
}

/// Whether a browser runs the scripts in a document of this type.
pub(super) fn may_run_scripts(content_type: &[u8]) -> bool {
    parse(content_type).is_some_and(|media_type| {
        matches!(media_type.suffix().unwrap_or(media_type.subtype()).as_str(), "html" | "xml" | "xsl")
    })
}

/// Whether the request's `Accept` allows the type. The most specific range decides; without a valid one all types do.
pub(super) fn is_accepted(request: &Headers, content_type: &[u8]) -> bool {
    if request.text("accept").is_none_or(|accept| accept == "*/*") {
        return true;
    }
    let Some(offered) = parse(content_type) else { return true };
    let ranges =
        request.get_all("accept").filter_map(|line| str::from_utf8(line).ok()).flat_map(|line| line.split(','));
    let ranges: Vec<Mime> = ranges.filter_map(|range| range.trim().parse().ok()).collect();
    let specificity = |range: &Mime| match (range.type_(), range.subtype()) {
        (mime::STAR, _) => Some(0),
        (top, mime::STAR) => (top == offered.type_()).then_some(1),
        _ => (range.essence_str() == offered.essence_str()).then_some(2),
    };
    let allows = |range: &Mime| range.get_param("q").is_none_or(|quality| quality.as_str().parse() != Ok(0.0));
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
