//! Writes JSON of a fixed shape on the warm path. Unlike serde, it copies member names without looking for escapes.

use serde::Serialize;

/// Each method appends a literal piece of JSON, and then a value.
#[derive(Debug)]
pub struct Template<'a>(pub &'a mut Vec<u8>);

impl Template<'_> {
    #[inline]
    pub fn literal(&mut self, json: &str) -> &mut Self {
        self.0.extend_from_slice(json.as_bytes());
        self
    }

    #[inline]
    pub fn text(&mut self, before: &str, text: &str) -> &mut Self {
        self.literal(before).quote(text)
    }

    /// `value` must have no map with keys other than strings, so that it can't fail to serialize.
    #[inline]
    pub fn value(&mut self, before: &str, value: impl Serialize) -> &mut Self {
        serde_json::to_writer(&mut *self.literal(before).0, &value).ok();
        self
    }

    fn quote(&mut self, text: &str) -> &mut Self {
        // Without an early exit the compiler checks many bytes at once.
        if text.bytes().fold(false, |found, byte| found | (byte < b' ') | (byte == b'"') | (byte == b'\\')) {
            self.value("", text)
        } else {
            self.literal("\"").literal(text).literal("\"")
        }
    }
}
