//! The syntax of a media type (RFC 9110, section 8.3.1). The crate `mime` refuses white space that the RFC allows.

use std::borrow::Cow;

#[derive(Debug)]
pub(super) struct MediaType<'a> {
    /// `type/subtype`, in lower case.
    pub(super) essence: Cow<'a, str>,
    parameters: &'a str,
}

impl<'a> MediaType<'a> {
    pub(super) fn parse(value: &'a [u8]) -> Option<Self> {
        let text = str::from_utf8(value).ok()?;
        let (essence, parameters) = text.split_once(';').unwrap_or((text, ""));
        let essence = essence.trim();
        let is_token = |part: &str| {
            !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b))
        };
        essence.split_once('/').filter(|(top, subtype)| is_token(top) && is_token(subtype))?;
        let is_lower = !essence.bytes().any(|b| b.is_ascii_uppercase());
        Some(Self { essence: if is_lower { essence.into() } else { essence.to_ascii_lowercase().into() }, parameters })
    }

    pub(super) fn top(&self) -> &str {
        self.essence.split('/').next().unwrap_or_default()
    }

    /// The subtype, or its suffix: `xml` of `image/svg+xml`.
    pub(super) fn syntax(&self) -> &str {
        self.essence.rsplit(['/', '+']).next().unwrap_or_default()
    }

    pub(super) fn parameter(&self, name: &str) -> Option<&'a str> {
        self.parameters().find_map(|parameter| value_of(parameter, name))
    }

    /// The type with UTF-8 as its charset, and its other parameters as they were written.
    pub(super) fn in_utf8(&self) -> String {
        let others = self.parameters().filter(|parameter| value_of(parameter, "charset").is_none());
        let parts: Vec<_> =
            [&*self.essence].into_iter().chain(others.map(str::trim)).chain(["charset=UTF-8"]).collect();
        parts.join("; ")
    }

    fn parameters(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let (mut quoted, mut escaped) = (false, false);
        let ends = move |c: char| {
            quoted ^= c == '"' && !escaped;
            escaped = quoted && c == '\\' && !escaped;
            c == ';' && !quoted
        };
        self.parameters.split(ends).filter(|parameter| !parameter.trim().is_empty())
    }
}

fn value_of<'a>(parameter: &'a str, name: &str) -> Option<&'a str> {
    let (own, value) = parameter.split_once('=')?;
    own.trim().eq_ignore_ascii_case(name).then(|| value.trim().trim_matches('"'))
}
