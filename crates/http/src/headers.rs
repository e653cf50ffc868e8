//! Header fields, kept as the lines that they are on the wire.

use http::{HeaderMap, HeaderName, HeaderValue};

/// The most fields in a head that is read.
pub(crate) const MAX_FIELDS: usize = 100;

/// The header fields of a message, in their order. Names are compared without regard to case.
#[derive(Debug, Clone, Default)]
pub struct Headers {
    lines: Vec<u8>,
    fields: Vec<Field>,
}

/// Where a line begins, and how long its parts are.
#[derive(Debug, Clone, Copy)]
struct Field {
    start: usize,
    name: usize,
    value: usize,
}

impl Headers {
    pub(crate) fn with_capacity(bytes: usize, fields: usize) -> Self {
        Self { lines: Vec::with_capacity(bytes), fields: Vec::with_capacity(fields) }
    }

    pub(crate) fn from_parsed(parsed: &[httparse::Header<'_>], head_bytes: usize) -> Self {
        let mut headers = Self::with_capacity(head_bytes, parsed.len());
        parsed.iter().for_each(|field| headers.push(field.name, field.value));
        headers
    }

    /// The first value of that name.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.get_all(name).next()
    }

    /// The first value of that name, if it is UTF-8.
    #[inline]
    pub fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.get(name)?).ok()
    }

    #[inline]
    pub fn get_all<'h>(&'h self, name: &str) -> impl Iterator<Item = &'h [u8]> {
        let candidates = self.fields.iter().filter(|field| field.name == name.len()).map(|field| self.parts(field));
        candidates.filter(|(own, _)| own.eq_ignore_ascii_case(name.as_bytes())).map(|(_, value)| value)
    }

    /// Adds a field. A value with a line break or a NUL is left out, because it could split the message.
    #[inline(always)]
    pub fn append(&mut self, name: &'static str, value: impl AsRef<[u8]>) {
        let value = value.as_ref();
        // Without an early exit the compiler checks many bytes at once.
        if !value.iter().fold(false, |found, &byte| found | (byte == b'\r') | (byte == b'\n') | (byte == 0)) {
            self.push(name, value);
        }
    }

    pub fn append_number(&mut self, name: &'static str, number: u64) {
        self.push(name, itoa::Buffer::new().format(number).as_bytes());
    }

    pub fn extend(&mut self, map: &HeaderMap) {
        map.iter().for_each(|(name, value)| self.push(name.as_str(), value.as_bytes()));
    }

    pub fn to_map(&self) -> HeaderMap {
        let typed = |(name, value)| Some((HeaderName::from_bytes(name).ok()?, HeaderValue::from_bytes(value).ok()?));
        self.fields.iter().map(|field| self.parts(field)).filter_map(typed).collect()
    }

    pub(crate) fn lines(&self) -> &[u8] {
        &self.lines
    }

    // Inlined, the copy of a constant name or value is a few moves.
    #[inline(always)]
    fn push(&mut self, name: &str, value: &[u8]) {
        self.fields.push(Field { start: self.lines.len(), name: name.len(), value: value.len() });
        self.lines.extend_from_slice(name.as_bytes());
        self.lines.extend_from_slice(b": ");
        self.lines.extend_from_slice(value);
        self.lines.extend_from_slice(b"\r\n");
    }

    #[inline]
    fn parts(&self, field: &Field) -> (&[u8], &[u8]) {
        let (name, rest) = self.lines[field.start..].split_at(field.name);
        (name, &rest[2..][..field.value])
    }
}
