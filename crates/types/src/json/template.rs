//! Writes JSON of a fixed shape on the warm path. Unlike serde, it copies member names without looking for escapes.

/// Each method appends a literal piece of JSON, and then a value. Inlined, the copy of a literal is a few moves.
#[derive(Debug)]
pub struct Template<'a>(pub &'a mut Vec<u8>);

impl Template<'_> {
    #[inline(always)]
    pub fn literal(&mut self, json: &str) -> &mut Self {
        self.0.extend_from_slice(json.as_bytes());
        self
    }

    #[inline(always)]
    pub fn number(&mut self, before: &str, number: u64) -> &mut Self {
        self.literal(before).literal(itoa::Buffer::new().format(number))
    }

    #[inline(always)]
    pub fn flag(&mut self, before: &str, flag: bool) -> &mut Self {
        self.literal(before).literal(if flag { "true" } else { "false" })
    }

    #[inline(always)]
    pub fn text(&mut self, before: &str, text: &str) -> &mut Self {
        quote(self.literal(before).0, text);
        self
    }

    /// For a text that is known to need no escapes.
    #[inline(always)]
    pub fn plain(&mut self, before: &str, text: &str) -> &mut Self {
        self.literal(before).literal("\"").literal(text).literal("\"")
    }

    /// `value` must have no map with keys other than strings, so that it can't fail to serialize.
    pub fn value(&mut self, before: &str, value: &impl serde::Serialize) -> &mut Self {
        serde_json::to_writer(&mut *self.literal(before).0, value).ok();
        self
    }
}

fn quote(json: &mut Vec<u8>, text: &str) {
    // Without an early exit the compiler checks many bytes at once.
    if text.bytes().fold(false, |found, byte| found | (byte < b' ') | (byte == b'"') | (byte == b'\\')) {
        Template(json).value("", &text);
    } else {
        Template(json).plain("", text);
    }
}
