//! Starts a temporary mesh as `init` and `join` would.

use anyhow::ensure;
use embermesh_host::clock::wall_ms;
use embermesh_host::data_dir::DataDir;
use embermesh_node::config::NodeConfig;
use embermesh_node::peers::net::HostNet;
use embermesh_node::security::api_keys::host_key;
use embermesh_node::security::trust::TokenTerms;
use embermesh_node::security::trust::enrol::Enrolment;
use embermesh_node::security::trust::views::NewToken;

use super::{DEADLINE, LocalMesh};
use crate::commands::client::Client;
use crate::commands::client::credentials::{Credentials, authorization};
use crate::lab::harness::eventually;

impl LocalMesh {
    pub(super) async fn start_secured(&mut self) -> anyhow::Result<()> {
        let (mut invitation, terms) = (None, TokenTerms { uses: self.nodes.len(), ..TokenTerms::default() });
        for at in 0..self.nodes.len() {
            let (node, mut config) = (&self.nodes[at], NodeConfig::default());
            (config.node.id, config.node.cluster) = (node.id.clone(), self.cluster.clone());
            (config.node.data_dir, config.listen.mesh, config.listen.api) =
                (node.data_dir.clone(), node.mesh, node.api);
            let folder = DataDir::open(&node.data_dir, &node.id, &self.cluster)?;
            let enrolment = Enrolment { config: &config, folder: &folder, now_ms: wall_ms() };
            match &invitation {
                None => invitation = Some(enrolment.init(Default::default(), terms)?),
                Some(NewToken { address, token, .. }) => {
                    enrolment.join(&HostNet, *address, &token.parse().map_err(anyhow::Error::msg)?).await?
                }
            }
            drop(folder);
            self.start_agent(at)?;
            let node = &mut self.nodes[at];
            let serves = eventually(DEADLINE, async || node.client.get("/livez").await.is_ok()).await;
            ensure!(serves, "agent {} did not start; see {}", node.id, node.log_file().display());
            let key = authorization(&host_key::read(&node.data_dir)?).map_err(anyhow::Error::msg)?;
            let base = node.client.url("").parse().map_err(anyhow::Error::msg)?;
            node.client = Client::with_credentials(
                base,
                DEADLINE,
                Credentials { authorization: Some(key), ..Credentials::default() },
            );
        }
        self.formed().await
    }
}
