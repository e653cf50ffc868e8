//! Users' JSON, passed through as its original text. `serde_json::Value` would round numbers, and rejects unpaired
//! surrogates and deep nesting.

mod template;

use std::fmt;

use bytes::Bytes;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::text;

pub use template::Template;

/// One JSON value, as it was written.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Json(Box<RawValue>);

impl Json {
    /// Serializes `value`. Yields `null` if that fails.
    pub fn of(value: &(impl Serialize + ?Sized)) -> Self {
        Self(to_raw_value(value).unwrap_or_default())
    }

    pub fn parse(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    pub fn get(&self) -> &str {
        self.0.get()
    }

    /// Deserializes the value, if it is a `T`.
    pub fn read<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(self.get()).ok()
    }

    /// The text of a JSON string that is written without escapes.
    pub fn as_str(&self) -> Option<&str> {
        serde_json::from_str(self.get()).ok()
    }

    /// The unescaped text of a JSON string. Invalid Unicode, such as an unpaired surrogate, becomes `�`.
    pub fn text(&self) -> Option<String> {
        if let Some(text) = self.read() {
            return Some(text);
        }
        let mut text = None;
        let string = Seen(|bytes: &[u8]| text = Some(String::from_utf8_lossy(bytes).into_owned()));
        string.deserialize(&mut serde_json::Deserializer::from_str(self.get())).ok()?;
        text
    }

    /// The text of a string, and the JSON of any other value.
    pub fn to_text(&self) -> String {
        self.text().unwrap_or_else(|| self.to_string())
    }

    /// Removes the whitespace between tokens.
    #[must_use]
    pub fn compact(self) -> Self {
        let compact = compact(self.get());
        if compact.len() == self.get().len() { self } else { RawValue::from_string(compact).map_or(self, Self) }
    }
}

impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

impl From<serde_json::Value> for Json {
    fn from(value: serde_json::Value) -> Self {
        Self::of(&value)
    }
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.get())
    }
}

/// Removes the whitespace between JSON tokens.
pub fn compact(json: &str) -> String {
    let (mut in_string, mut escaped) = (false, false);
    let kept = json.chars().filter(|c| {
        let keep = in_string || !matches!(c, ' ' | '\t' | '\r' | '\n');
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = in_string,
            '"' => in_string = !in_string,
            _ => {}
        }
        keep
    });
    kept.collect()
}

/// Describes a parse error, and quotes the word at its position.
pub fn fault(json: &[u8], error: &serde_json::Error) -> String {
    const SHOWN_CHARS: usize = 20;
    let line = json.split(|b| *b == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    let there = String::from_utf8_lossy(line.get(error.column().saturating_sub(1)..).unwrap_or_default());
    let word: String = there.split_whitespace().next().unwrap_or_default().chars().take(SHOWN_CHARS).collect();
    // Truncated input has no offending word.
    if word.is_empty() || error.is_eof() { error.to_string() } else { format!("{error}: `{word}`") }
}

/// Converts UTF-16 to UTF-8 and strips a byte-order mark. Undecodable input is returned unchanged.
pub fn decoded(bytes: Bytes) -> Bytes {
    match *bytes {
        [0xef, 0xbb, 0xbf, ..] => bytes.slice(3..),
        [0xfe | 0xff | 0, ..] | [_, 0, ..] => text::decode(bytes.to_vec()).map_or(bytes, Bytes::from),
        _ => bytes,
    }
}

/// Calls `see` with each member name of a JSON object. Names are bytes, since they may contain unpaired surrogates.
/// Values are only checked for syntax, at any depth.
pub fn each_name(json: &[u8], mut see: impl FnMut(&[u8])) -> Result<(), serde_json::Error> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    deserializer.deserialize_map(Names(&mut see))?;
    deserializer.end()
}

/// The members of a JSON object: names and values, as they are written and in that order.
pub fn members(json: &str) -> Result<Vec<(Json, Json)>, serde_json::Error> {
    struct Members;

    impl<'de> Visitor<'de> for Members {
        type Value = Vec<(Json, Json)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a JSON object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }

    let mut deserializer = serde_json::Deserializer::from_str(json);
    let members = deserializer.deserialize_map(Members)?;
    deserializer.end()?;
    Ok(members)
}

/// Writes a JSON object member by member.
#[derive(Debug)]
pub struct ObjectWriter(Vec<u8>);

impl ObjectWriter {
    pub fn with_capacity(bytes: usize) -> Self {
        let mut json = Vec::with_capacity(bytes);
        json.push(b'{');
        Self(json)
    }

    /// Adds a member. `name` has to serialize as a string.
    pub fn member(&mut self, name: &(impl Serialize + ?Sized), value: &(impl Serialize + ?Sized)) {
        self.separate();
        // Writing to memory does not fail.
        serde_json::to_writer(&mut self.0, name).ok();
        self.0.push(b':');
        serde_json::to_writer(&mut self.0, value).ok();
    }

    pub fn finish(mut self) -> Bytes {
        self.0.push(b'}');
        self.0.into()
    }

    /// Ends the object with the members of `object`, a valid JSON object, as they are written.
    pub fn finish_with(mut self, object: &[u8]) -> Bytes {
        let Some(rest) = object.trim_ascii_start().strip_prefix(b"{") else { return self.finish() };
        if !rest.trim_ascii_start().starts_with(b"}") {
            self.separate();
        }
        self.0.extend_from_slice(rest);
        self.0.into()
    }

    fn separate(&mut self) {
        if self.0.len() > 1 {
            self.0.push(b',');
        }
    }
}

struct Names<'a, F>(&'a mut F);

impl<'de, F: FnMut(&[u8])> Visitor<'de> for Names<'_, F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while map.next_key_seed(Seen(&mut *self.0))?.is_some() {
            map.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}

/// Passes a string's bytes to a callback.
struct Seen<F>(F);

impl<'de, F: FnMut(&[u8])> DeserializeSeed<'de> for Seen<F> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_bytes(self)
    }
}

impl<F: FnMut(&[u8])> Visitor<'_> for Seen<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(mut self, bytes: &[u8]) -> Result<(), E> {
        (self.0)(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// What `Value` changes or refuses.
    const HARD: &str =
        r#"{"id":116823409876543210987,"at":53.630839129292724,"z":-0,"one":1.0,"e":1E400,"half":"\ud83d"}"#;

    #[test]
    fn a_value_stays_as_it_was_written_wherever_it_passes() {
        let deep = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
        for text in [HARD, &deep] {
            let json = Json::parse(text).unwrap();
            assert_eq!(json.get(), text);
            let kept: Json = serde_json::from_slice(&serde_json::to_vec(&json).unwrap()).unwrap();
            assert_eq!(kept.compact().get(), text);
        }
        assert!(Json::parse("{\"a\": NaN}").is_err() && Json::parse("1 2").is_err());
    }

    #[test]
    fn a_compact_value_lacks_the_spaces_outside_its_strings_alone() {
        let json = Json::parse("{ \"a b\" : [ 1,\r\n\t2 ], \"c\\\" \\\\\" : \" \\\" \" }").unwrap();
        assert_eq!(json.compact().get(), "{\"a b\":[1,2],\"c\\\" \\\\\":\" \\\" \"}");
    }

    #[test]
    fn a_string_is_read_as_text_although_half_an_emoji_is_in_it() {
        assert_eq!(Json::of("ü\n").text().unwrap(), "ü\n");
        let half = Json::parse(r#""a\ud83db""#).unwrap().text().unwrap();
        assert!(half.starts_with("a\u{fffd}") && half.ends_with('b'), "{half}");
        assert_eq!(Json::of(&3).text(), None);
    }

    #[test]
    fn json_is_read_in_utf_8_and_utf_16_with_and_without_a_mark() {
        let text = "{\"name\": \"Zoë 😀\"}";
        let le: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let be: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let saved =
            [text.into(), [b"\xef\xbb\xbf", text.as_bytes()].concat(), [b"\xff\xfe", &le[..]].concat(), le, be.clone()];
        for bytes in saved.into_iter().chain([[b"\xfe\xff", &be[..]].concat()]) {
            assert_eq!(decoded(bytes.clone().into()), text, "{bytes:x?}");
        }
        assert_eq!(decoded(Bytes::new()), "");
    }

    #[test]
    fn a_fault_is_shown_with_the_word_that_stands_there() {
        for (json, word) in [
            ("{\n  \"a\": NaN }", "line 2 column 8: `NaN`"),
            ("{\n  // none\n}", "line 2 column 3: `//`"),
            ("```json\n{}", "line 1 column 1: ````json`"),
            ("{\"a\":1,\n}", "trailing comma at line 2 column 1: `}`"),
            ("{\"a\":", "line 1 column 5"),
            ("", "line 1 column 0"),
        ] {
            let error = members(json).unwrap_err();
            let fault = fault(json.as_bytes(), &error);
            assert!(fault.ends_with(word), "{fault}");
        }
    }

    #[test]
    fn the_members_of_an_object_are_as_they_were_written() {
        let members = members(r#"{"a" : -0, "\ud83d": [1.0], "a": {}}"#).unwrap();
        let written: Vec<_> = members.iter().map(|(name, value)| (name.get(), value.get())).collect();
        assert_eq!(written, [("\"a\"", "-0"), (r#""\ud83d""#, "[1.0]"), ("\"a\"", "{}")]);
    }

    #[test]
    fn names_are_seen_as_what_they_say() {
        let mut names = Vec::new();
        each_name(br#" {"a": [1, {"x": 2}], "\u0062": "", "\ud83d": null} "#, |name| names.push(name.to_vec()))
            .unwrap();
        assert_eq!(names, [b"a".to_vec(), b"b".to_vec(), b"\xed\xa0\xbd".to_vec()]);
        assert!(each_name(b"[1]", |_| {}).unwrap_err().to_string().contains("a JSON object"));
        assert!(each_name(b"{} x", |_| {}).is_err());
    }
}
