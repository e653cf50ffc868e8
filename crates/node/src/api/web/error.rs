//! Errors of web actions, with OpenWhisk's messages. They are public, so they reveal nothing of the action's result.

use http::StatusCode;

#[derive(Debug, thiserror::Error)]
pub(in crate::api) enum WebError {
    #[error("The requested resource does not exist.")]
    NotFound,
    #[error("Authentication is possible but has failed or not yet been provided.")]
    Unauthorized { challenge: &'static str },
    #[error("Request larger than allowed: {bytes} > {limit} bytes.")]
    TooLarge { bytes: u64, limit: u64, advice: &'static str },
    #[error("Response not yet ready.")]
    NotReady,
    #[error("There was an error processing your request.")]
    ActionFailed,
    #[error("Response is not valid '{media_type}'.")]
    InvalidResult { media_type: &'static str, expected: &'static str },
    #[error("Response does not include requested property.")]
    NoText,
    #[error("Response did not specify a known content-type.")]
    UnknownContentType,
    #[error("Response type in header did not match generated content type.")]
    ContentTypeMismatch,
    #[error("Resource representation is only available with these types:\n{0}")]
    NotAcceptable(String),
}

impl WebError {
    pub(in crate::api) fn status(&self) -> StatusCode {
        match self {
            Self::NotFound | Self::NoText => StatusCode::NOT_FOUND,
            Self::Unauthorized { .. } => StatusCode::UNAUTHORIZED,
            Self::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            Self::NotReady => StatusCode::ACCEPTED,
            Self::NotAcceptable(_) => StatusCode::NOT_ACCEPTABLE,
            Self::ActionFailed | Self::InvalidResult { .. } | Self::UnknownContentType | Self::ContentTypeMismatch => {
                StatusCode::BAD_REQUEST
            }
        }
    }

    /// Advice on how to fix the error.
    pub(in crate::api) fn detail(&self) -> String {
        let detail = match self {
            Self::NotFound => {
                "An action made with `--web true` is at /api/v1/web/NAMESPACE/PACKAGE/ACTION; PACKAGE may be `default`."
            }
            Self::Unauthorized { .. } => {
                "Send the action's secret as X-Require-Whisk-Auth, or an API key if it has no secret."
            }
            Self::TooLarge { advice, .. } => advice,
            Self::NotReady | Self::ActionFailed => {
                "The header X-OpenWhisk-Activation-Id names the activation's record."
            }
            Self::InvalidResult { expected, .. } => return format!("The action has to return {expected}."),
            Self::NoText => "The action has to return `body` or `text`.",
            Self::UnknownContentType => "The action has to return a Content-Type such as text/plain.",
            Self::ContentTypeMismatch => {
                "The body has to be a string under a text type, and base64 under a binary type."
            }
            Self::NotAcceptable(_) => "Add the type to the header Accept.",
        };
        detail.to_owned()
    }
}
