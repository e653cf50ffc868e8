//! The check of a secured node's certificate, and of its mesh's seal and issuers.

use embermesh_node::security::trust::views::TrustView;

use super::Finding;
use crate::commands::output::utc;

/// A certificate renews when 182 days are left.
const OVERDUE_MS: u64 = 175 * 24 * 3600 * 1000;

pub(super) fn check(view: &TrustView, now_ms: u64) -> Vec<Finding> {
    let open = view.open.then(|| {
        let peers = Vec::from_iter(view.plaintext_peers.iter().map(ToString::to_string)).join(", ");
        let found = match view.plaintext_until_ms {
            Some(until_ms) => format!(
                "the mesh takes plaintext from {peers} until {}, and an open node there lets anybody in",
                utc(until_ms)
            ),
            None => "the mesh port is still open to anybody".to_owned(),
        };
        Finding::warning("trust", found, "let those nodes join, or run `embermesh trust seal`")
    });
    let unlisted = (!view.open && !view.unlisted.is_empty()).then(|| {
        let found = format!(
            "unsigned actions are accepted until an issuer has recorded the existing unsigned actions of {}",
            view.unlisted.join(", ")
        );
        Finding::warning("trust", found, "start these nodes and the issuers, or eject those that are gone")
    });
    let issuers: Vec<_> = view.nodes.iter().filter(|node| node.role == "issuer").collect();
    let lone = (issuers.len() == 1).then(|| {
        let found =
            format!("{} is the only issuer: without it no node joins, and certificates expire", issuers[0].node_id);
        let mend = "there, run `embermesh trust add-issuer NODE`, or keep a fresh `embermesh backup` off that host";
        Finding::warning("trust", found, mend)
    });
    open.or(unlisted).into_iter().chain(lone).chain([certificate(view.certificate_expires_ms, now_ms)]).collect()
}

fn certificate(expires_ms: u64, now_ms: u64) -> Finding {
    const MEND: &str =
        "start an issuer (`embermesh trust status` lists them) or restore a backup, and check the clocks";
    let date = utc(expires_ms);
    match expires_ms.saturating_sub(now_ms) {
        0 => Finding::failed("trust", format!("the certificate expired at {date}"), MEND),
        1..OVERDUE_MS => {
            Finding::warning("trust", format!("the certificate was not renewed, and expires at {date}"), MEND)
        }
        _ => Finding::ok("trust", format!("the certificate is valid until {date}")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn a_missed_renewal_is_told_months_before_the_certificate_expires() {
        let on_day = |day: u64| certificate(365 * 86_400_000, day * 86_400_000).level;
        assert_eq!([183, 200, 366].map(on_day), [Level::Ok, Level::Warning, Level::Failed]);
    }
}
