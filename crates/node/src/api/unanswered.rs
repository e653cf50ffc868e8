//! Reports the nodes that did not respond to a mesh-wide query.

use embermesh_core::NodeId;
use embermesh_http::Headers;

const UNANSWERED: &str = "x-embermesh-unanswered";
/// Further nodes are only counted, because clients limit header sizes.
const MOST_NAMED: usize = 50;

/// Adds the header that lists `nodes`, unless the list is empty.
pub(super) fn add_header(headers: &mut Headers, nodes: &[NodeId]) {
    if !nodes.is_empty() {
        headers.append(UNANSWERED, names(nodes));
    }
}

pub(super) fn names(nodes: &[NodeId]) -> String {
    let named: Vec<&str> = nodes.iter().take(MOST_NAMED).map(NodeId::as_str).collect();
    match nodes.len().saturating_sub(MOST_NAMED) {
        0 => named.join(","),
        more => format!("{},and {more} more", named.join(",")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_nodes_are_named_and_very_many_are_counted() {
        let nodes: Vec<_> = (0..600).map(|n| NodeId::new(&format!("a-node-with-a-long-name-{n}"))).collect();
        let shown = |nodes: &[NodeId]| {
            let mut headers = Headers::default();
            add_header(&mut headers, nodes);
            headers.text(UNANSWERED).map(str::to_owned)
        };
        assert_eq!(shown(&[]), None);
        assert_eq!(shown(&["n3", "n4"].map(NodeId::new)).as_deref(), Some("n3,n4"));
        let many = shown(&nodes).unwrap_or_default();
        assert!(many.ends_with(",and 550 more") && many.len() < 2_000, "{many}");
    }
}
