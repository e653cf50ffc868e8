//! A service that a lost node keeps down. Every place that tells of it uses these words.

use serde::{Deserialize, Serialize};

use crate::mesh_api::Problem;
use crate::volume::CopyView;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownService {
    pub namespace: String,
    pub service: String,
    /// The node that is away.
    pub node: String,
    /// `volume` if that node has its volume, or `pin` if the service requires that node.
    pub cause: String,
    /// The newest copy of its volume at a node that has answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyView>,
    /// It names no other service and no address, since the service's visitors read it.
    #[serde(flatten)]
    pub problem: Problem,
}
