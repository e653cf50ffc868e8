//! Keeps private answers out of shared caches. Those know that `Authorization` makes an answer private (RFC 9111, 3.5), but
//! not that our headers and cookies do.

use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue};

/// Some caches obey these in place of `Cache-Control`, and so they do with the fields of RFC 9213.
const OVERRIDES: [&str; 3] = ["edge-control", "surrogate-control", "x-accel-expires"];
/// `private` may name single fields, and then lets the rest be shared.
const SHARING: [&str; 3] = ["private", "public", "s-maxage"];

/// The visitor's own cache may still keep the answer.
pub(crate) fn make_private(headers: &mut HeaderMap) {
    let is_override = |name: &str| OVERRIDES.contains(&name) || name.ends_with("-cache-control");
    for name in Vec::from_iter(headers.keys().filter(|name| is_override(name.as_str())).cloned()) {
        headers.remove(name);
    }
    let lines = headers.get_all(CACHE_CONTROL).iter().map(|line| line.to_str().unwrap_or("no-store"));
    let kept = lines.flat_map(directives).filter(|directive| !is_about_sharing(directive));
    let line = kept.fold("private".to_owned(), |line, directive| line + ", " + directive);
    headers.insert(CACHE_CONTROL, line.try_into().unwrap_or(HeaderValue::from_static("no-store")));
}

fn directives(line: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let is_separator = move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    };
    line.split(is_separator).map(str::trim).filter(|directive| !directive.is_empty())
}

fn is_about_sharing(directive: &str) -> bool {
    let name = directive.split_once('=').map_or(directive, |(name, _)| name);
    SHARING.iter().any(|sharing| sharing.eq_ignore_ascii_case(name.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_left_that_lets_a_shared_cache_keep_the_answer() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("cache-control", "Public, max-age=60,s-maxage=600"),
            ("cache-control", "private=\"a, b\", immutable"),
            ("cdn-cache-control", "max-age=600"),
            ("x-accel-expires", "600"),
        ] {
            headers.append(name, HeaderValue::from_static(value));
        }
        make_private(&mut headers);
        assert_eq!(Vec::from_iter(headers.values()), ["private, max-age=60, immutable"]);
    }
}
