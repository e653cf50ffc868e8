//! The names and addresses of a node, which are fixed while it runs.

use std::net::SocketAddr;
use std::path::Path;

use embermesh_core::copies::FolderId;
use embermesh_core::{ActivationId, ContainerId, Epoch, NodeId};
use embermesh_host::data_dir::DataDir;

use super::activation_id::Mark;
use crate::config::NodeConfig;

#[derive(Debug)]
pub(crate) struct NodeIdentity {
    id: NodeId,
    epoch: Epoch,
    /// The id of the data folder.
    instance: String,
    /// The suffix of this node's activation ids.
    mark: Mark,
    mesh_addr: SocketAddr,
    api_addr: SocketAddr,
    /// The memory that the node offers to containers.
    memory_mb: u64,
    data_dir: DataDir,
}

impl NodeIdentity {
    pub(crate) fn new(
        config: &NodeConfig,
        epoch: Epoch,
        api_addr: SocketAddr,
        memory_mb: u64,
        data_dir: DataDir,
    ) -> Self {
        let id = NodeId::new(&config.node.id);
        let (instance, mark) = (data_dir.instance().to_string(), Mark::of(&id));
        Self { id, epoch, instance, mark, mesh_addr: config.listen.advertised(), api_addr, memory_mb, data_dir }
    }

    pub(crate) fn id(&self) -> &NodeId {
        &self.id
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(crate) fn instance(&self) -> &str {
        &self.instance
    }

    pub(crate) fn mesh_addr(&self) -> SocketAddr {
        self.mesh_addr
    }

    pub(crate) fn api_addr(&self) -> SocketAddr {
        self.api_addr
    }

    pub(crate) fn memory_mb(&self) -> u64 {
        self.memory_mb
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.data_dir.path()
    }

    pub(crate) fn folder(&self) -> FolderId {
        FolderId::of(&self.instance)
    }

    pub(crate) fn container_id(&self, number: u64) -> ContainerId {
        ContainerId { owner: self.id.clone(), epoch: self.epoch, number }
    }

    pub(crate) fn new_activation_id(&self) -> ActivationId {
        self.mark.new_id()
    }
}
