//! The parts of a web action's URL.

use embermesh_types::name::DEFAULT_PACKAGE;
use percent_encoding::percent_decode_str;

use crate::actions::registry::check_name;

#[derive(Debug)]
pub(super) struct WebUrl {
    pub(super) namespace: String,
    /// `action` or `package/action`.
    pub(super) name: String,
    pub(super) extension: Extension,
    /// The path after the action's name, as it was sent.
    pub(super) rest: String,
}

/// How the result becomes the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extension {
    Http,
    Json,
    Html,
    Svg,
    Text,
}

impl WebUrl {
    /// Reads a path that begins with `/api/v1/web`.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let mut rest = path;
        let [_api, _v1, _web, namespace, package, action] = std::array::from_fn(|_| {
            let from = rest.trim_start_matches('/');
            let segment;
            (segment, rest) = from.split_at(from.find('/').unwrap_or(from.len()));
            percent_decode_str(segment).decode_utf8_lossy()
        });
        let (action, extension) = match action.rsplit_once('.') {
            Some((action, "http")) => (action, Extension::Http),
            Some((action, "json")) => (action, Extension::Json),
            Some((action, "html")) => (action, Extension::Html),
            Some((action, "svg")) => (action, Extension::Svg),
            Some((action, "text")) => (action, Extension::Text),
            _ => (&*action, Extension::Http),
        };
        [&namespace, &package, action].into_iter().try_for_each(|part| check_name("name", part)).ok()?;
        let name = if package == DEFAULT_PACKAGE { action.to_owned() } else { [&package, action].join("/") };
        Some(Self { namespace: namespace.into_owned(), name, extension, rest: rest.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn names_are_decoded_and_the_rest_of_the_path_stays_as_it_was_sent() {
        for (path, name, extension, rest) in [
            ("/api/v1/web/guest/default/a", "a", Extension::Http, ""),
            ("/api/v1/web/guest/default/a.b/", "a.b", Extension::Http, "/"),
            ("//api/v1/web/guest/p%20q/a.b.json/x%2Fy//z.html", "p q/a.b", Extension::Json, "/x%2Fy//z.html"),
        ] {
            let url = WebUrl::parse(path).unwrap();
            assert_eq!((&*url.namespace, &*url.name, url.extension, &*url.rest), ("guest", name, extension, rest));
        }
        for path in ["/api/v1/web/guest/a", "/api/v1/web/guest/default/p%2Fa", "/api/v1/web/guest/default/.json"] {
            assert!(WebUrl::parse(path).is_none(), "{path}");
        }
    }
}
