//! The sizes of parameters and results.

/// The highest value of `limits.payload_max`.
pub const MAX_SETTING_BYTES: u64 = 32 << 20;
/// The largest parameters of a web action, in which a text grows up to sixfold as a JSON string.
pub const MAX_PARAMETERS_BYTES: usize = 64 << 20;

/// The limit for parameters or a result that may carry `bytes` in base64, also with line breaks and a few other members.
pub const fn in_json(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 8 * 3)
}
