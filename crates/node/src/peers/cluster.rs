//! Rejects requests from other clusters. A peer sends its cluster name with each request, because an address can be
//! reassigned before gossip detects the change.
//!
//! A request without a cluster name is accepted, because tools send none.

use tonic::codegen::http::{HeaderName, HeaderValue};
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::{Request, Status};

pub(crate) const NAME: &str = "embermesh-cluster";
pub(crate) const HEADER: HeaderName = HeaderName::from_static(NAME);

/// Builds the header value that a client reuses for all its requests.
pub(crate) fn header_value(cluster: &str) -> HeaderValue {
    // Every cluster name that the configuration accepts is a valid header value.
    HeaderValue::from_str(cluster).unwrap_or_else(|_| HeaderValue::from_static(""))
}

/// Refuses calls of another cluster before they are read.
pub(crate) fn refuse_others(own: &str) -> impl FnMut(Request<()>) -> Result<Request<()>, Status> + Clone + use<> {
    let own = AsciiMetadataValue::try_from(header_value(own).as_bytes());
    let own = own.unwrap_or_else(|_| MetadataValue::from_static(""));
    move |request| match request.metadata().get(NAME) {
        Some(theirs) if *theirs != own => {
            let texts = [theirs, &own].map(|name| String::from_utf8_lossy(name.as_bytes()));
            let mut refusal = Status::invalid_argument(refusal(&texts[0], &texts[1]));
            refusal.metadata_mut().insert(NAME, own.clone());
            Err(refusal)
        }
        _ => Ok(request),
    }
}

pub(crate) fn refusal(theirs: &str, own: &str) -> String {
    format!("`{NAME}` is {theirs:?}, and this is a node of cluster {own:?}: ask one of your own")
}

/// Whether a call was refused by a node of another cluster.
pub(crate) fn was_foreign(status: &Status) -> bool {
    status.metadata().contains_key(NAME)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn calls_of_another_cluster_are_refused_and_say_so() {
        let mut check = refuse_others("ours");
        let mut call = |cluster: Option<&'static str>| {
            let mut request = Request::new(());
            if let Some(cluster) = cluster {
                request.metadata_mut().insert(NAME, MetadataValue::from_static(cluster));
            }
            check(request)
        };
        assert!(call(Some("ours")).is_ok() && call(None).is_ok());
        for foreign in ["theirs", "our", ""] {
            let refusal = call(Some(foreign)).unwrap_err();
            assert!(was_foreign(&refusal) && refusal.code() == tonic::Code::InvalidArgument, "{refusal}");
            assert!(refusal.message().contains("ours"), "{refusal}");
        }
        assert!(!was_foreign(&Status::invalid_argument("`run` is missing")));
    }
}
