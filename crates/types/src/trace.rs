//! The header `traceparent` of W3C Trace Context, and the annotation `trace` of a record.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    pub trace_id: u128,
    /// 0 in a trace that begins here.
    pub span_id: u64,
    pub is_sampled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// 32 hex digits.
    pub id: String,
    /// The first is the whole call, and contains the others.
    pub spans: Vec<Span>,
}

/// Its times count from the call's arrival.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// `call`, `queue`, `lease`, `start`, `init` or `run`.
    pub name: String,
    pub node: String,
    pub from_us: u64,
    pub to_us: u64,
}

impl TraceParent {
    /// The standard has a receiver ignore a header that is not valid.
    pub fn parse(header: &str) -> Option<Self> {
        let mut parts = header.trim().split('-');
        let mut hex = |digits: usize| {
            let is_hex =
                |part: &&str| part.len() == digits && part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(parts.next().filter(is_hex)?, 16).ok()
        };
        let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)? as u64, hex(2)?);
        let is_valid = version != 0xff && (version > 0 || parts.next().is_none()) && trace_id != 0 && span_id != 0;
        is_valid.then_some(Self { trace_id, span_id, is_sampled: flags & 1 == 1 })
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, u8::from(self.is_sampled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_read_as_the_standard_says() {
        let (trace, span) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
        let (header, read) =
            (format!("00-{trace}-{span}-01"), |text: &str| TraceParent::parse(text).map(|parent| parent.to_string()));
        for valid in [header.clone(), format!("07-{trace}-{span}-03-more")] {
            assert_eq!(read(&valid).as_ref(), Some(&header));
        }
        let zeros = [trace, span].map(|id| header.replace(id, &"0".repeat(id.len())));
        for invalid in
            [header.to_uppercase(), format!("{header}-x"), header.replace("00-", "ff-"), header.replace("-01", "-+1")]
                .iter()
                .chain(&zeros)
        {
            assert_eq!(read(invalid), None, "{invalid}");
        }
    }
}
