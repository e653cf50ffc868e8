//! When records can be read.

use embermesh_node::invoke::invocation::{Invoked, Wait};
use embermesh_store::ActivationFilter;

use crate::node::SOON;
use crate::rig::Rig;

/// Log lines of a new container's first runs are waited for after the answer.
#[tokio::test(flavor = "multi_thread")]
async fn a_record_can_be_read_and_is_listed_as_soon_as_its_call_is_answered() {
    let rig = Rig::new().await;
    let newest = || ActivationFilter { limit: 1, ..ActivationFilter::default() };
    for listed in [false, true] {
        let ended = rig.call(Wait::For(SOON)).await.unwrap();
        let Invoked::Ended(answer) = ended else { panic!("{ended:?}") };
        let known = if listed {
            rig.node.activation_summaries("guest", newest()).await.unwrap().pop().map(|newest| newest.activation_id)
        } else {
            rig.record(&answer.activation_id).await.map(|record| record.activation_id)
        };
        assert_eq!(known, Some(answer.activation_id.clone()), "listed: {listed}");
    }
    rig.end().await;
}
