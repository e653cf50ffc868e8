//! What a stack has on the engine, as its labels show it. So a keeper or a later agent can stop and remove it too.
//!
//! ```text
//! cgroup: the stack's limit, charge and freezer
//!   ├ anchor: stands for the stack wherever the engine expects one container, and has the network of its gateway
//!   └ members, on a network of their own
//! ```

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::process::ExitCode;

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as State, Ipam, IpamConfig, NetworkCreateRequest};
use futures::future::join_all;
use nix::sys::signal::{SigSet, Signal};
use tokio::task::spawn_blocking;

use super::api::{Api, CHANGE, Failure};
use super::engine::{Shared, remove_all};
use super::freezer::Freezer;
use super::labels::{self, STACK, STACK_OF, STEP};
use super::{keeper, network, parent};
use crate::allowance::Brake;
use crate::cgroup::{Placement, processes_below};
use crate::network::gateway::Subnet;
use crate::process::freeze::signal_all;

/// The subcommand that an anchor runs.
pub const ANCHOR: &str = "__anchor";
const NAME: &str = "stack_";
const SLICE: &str = ".slice";
/// Another start may take the same subnet first.
const SUBNET_TRIES: usize = 3;

/// A stack's cgroup, which also names the stack in labels.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cgroup(pub(super) String);

/// Waits for the stop of its container.
pub fn anchor() -> ExitCode {
    let sigterm = SigSet::from(Signal::SIGTERM);
    sigterm.thread_block().and_then(|()| sigterm.wait()).map_or(ExitCode::FAILURE, |_| ExitCode::SUCCESS)
}

impl Cgroup {
    /// For the container with that id.
    pub(super) fn new(engine: &Shared, id: &str) -> Self {
        let name =
            format!("{NAME}{:.16}", blake3::hash(format!("{}/{id}", engine.config.instance).as_bytes()).to_hex());
        Self(match (engine.parent.as_ref().map(|parent| &parent.name), engine.flavour.has_slices) {
            (Some(parent), true) => format!("/{parent}/{}-{name}{SLICE}", parent.trim_suffix(SLICE)),
            (Some(parent), false) => format!("/{parent}/{name}"),
            (None, true) => format!("/embermesh{name}{SLICE}"),
            (None, false) => format!("/embermesh{name}"),
        })
    }

    /// `None` unless these are the labels of a stack's part.
    pub(super) fn among(labels: Option<&HashMap<String, String>>) -> Option<Self> {
        let path = labels?.get(STACK)?;
        (path.starts_with("/embermesh") && path.contains(NAME) && !path.contains("..")).then(|| Self(path.clone()))
    }

    /// `Some` if systemd makes it.
    pub(super) fn slice(&self) -> Option<&str> {
        self.0.rsplit('/').next().filter(|name| name.ends_with(SLICE))
    }

    /// As the request that creates a container names it.
    pub(super) fn as_parent(&self) -> String {
        self.slice().unwrap_or(&self.0).to_owned()
    }

    pub(super) fn placement(&self) -> Placement {
        Placement::of_group(&self.0)
    }

    /// `None` before its first container has started.
    pub(super) fn freezer(&self) -> Option<Freezer> {
        self.placement().unified.as_deref().map(Freezer::in_folder)
    }

    pub(super) async fn freeze(&self) -> Result<(), Failure> {
        self.freezer().ok_or_else(|| Failure::Missing(format!("there is no cgroup {}", self.0)))?.set(true).await
    }

    /// Thaws it, and stops its members against their order.
    pub(super) async fn stop_members(&self, api: &Api) -> Result<(), Failure> {
        self.stop_members_except(api, &[]).await
    }

    /// `spared` has Docker's ids.
    pub(super) async fn stop_members_except(&self, api: &Api, spared: &[&str]) -> Result<(), Failure> {
        let listed = api.list(&labels::filter(STACK, &self.0)).await?;
        // A member is paused while Docker mounts a path that it could turn into a link. It must not run again.
        if listed.iter().any(|listed| listed.state == Some(State::PAUSED)) {
            self.kill();
        }
        let placement = self.placement();
        if let Some(Ok(brake)) = placement.memory().map(|it| Brake::new(&it, placement.unified.as_deref(), false)) {
            brake.release(false).ok();
        }
        let mut steps = BTreeMap::<usize, Vec<_>>::new();
        for listed in listed.into_iter().filter(|listed| !spared.contains(&listed.id.as_deref().unwrap_or_default())) {
            let step = listed.labels.as_ref().and_then(|labels| labels.get(STEP)?.parse().ok());
            if let Some(step) = step.filter(|_| matches!(listed.state, Some(State::RUNNING | State::PAUSED))) {
                steps.entry(step).or_default().extend(listed.id.clone().zip(labels::stop_timeout(&listed)));
            }
        }
        for members in steps.values().rev() {
            join_all(members.iter().map(|(id, timeout)| keeper::stop_service(api, id, *timeout))).await;
        }
        Ok(())
    }

    /// Removes all parts. A frozen stack is never thawed, since another node may run it by now.
    pub(super) async fn remove(&self, api: &Api) -> Result<(), Failure> {
        // Docker would wait for a start that is frozen half-way.
        self.kill();
        let filter = labels::filter(STACK, &self.0);
        remove_all(api, api.list(&filter).await?.into_iter().filter_map(|container| container.id)).await?;
        parent::remove_cgroup(Path::new(&self.0));
        for id in api.networks(&filter).await?.into_iter().filter_map(|network| network.id) {
            match api.within(CHANGE, api.docker().remove_network(&id)).await {
                Err(Failure::Missing(_)) => {}
                removed => removed?,
            }
        }
        Ok(())
    }

    pub(super) fn kill(&self) {
        self.placement().unified.iter().for_each(|folder| signal_all(&processes_below(folder), Signal::SIGKILL));
    }

    /// `None` if it has no network.
    pub(super) async fn subnet(&self, api: &Api) -> Result<Option<Subnet>, Failure> {
        let mut subnets =
            api.networks(&labels::filter(STACK, &self.0)).await?.into_iter().flat_map(network::subnets_of);
        Ok(subnets.find_map(|subnet| if let ipnet::IpNet::V4(subnet) = subnet { Some(Subnet(subnet)) } else { None }))
    }
}

/// Makes the bridge of a stack's members. Its subnet is none of Docker's own, which suffice for about thirty networks.
pub(super) async fn make_network(api: &Api, name: &str, labels: HashMap<String, String>) -> Result<Subnet, Failure> {
    let mut tries = 1;
    loop {
        let taken = Vec::from_iter(api.networks(&HashMap::new()).await?.into_iter().flat_map(network::subnets_of));
        let subnet = spawn_blocking(move || Subnet::free(&taken)).await.unwrap_or_else(|error| Err(error.into()));
        let subnet = subnet.map_err(|error| Failure::Refused(error.to_string()))?;
        let options = [
            ("name", &*subnet.bridge()),
            ("inhibit_ipv4", "true"),
            ("enable_icc", "true"),
            ("enable_ip_masquerade", "false"),
        ]
        .map(|(key, value)| (format!("com.docker.network.bridge.{key}"), value.to_owned()));
        let range = IpamConfig {
            subnet: Some(subnet.0.to_string()),
            gateway: Some(subnet.gateway().to_string()),
            ..IpamConfig::default()
        };
        let request = NetworkCreateRequest {
            name: name.to_owned(),
            driver: Some("bridge".to_owned()),
            options: Some(options.into()),
            ipam: Some(Ipam { config: Some(vec![range]), ..Ipam::default() }),
            enable_ipv6: Some(false),
            labels: Some(labels.clone()),
            ..NetworkCreateRequest::default()
        };
        match api.within(CHANGE, api.docker().create_network(request)).await {
            Err(Failure::Refused(_) | Failure::Conflict(_)) if tries < SUBNET_TRIES => tries += 1,
            made => return made.map(|_| subnet),
        }
    }
}

/// The stacks that have one of the `listed` containers, or a network that the filter selects. Each comes with its container's id.
pub(super) async fn find(
    api: &Api,
    listed: &[ContainerSummary],
    filter: &HashMap<String, Vec<String>>,
) -> Result<BTreeMap<Cgroup, String>, Failure> {
    let networks = api.networks(filter).await?;
    let labels = listed.iter().map(|it| it.labels.as_ref()).chain(networks.iter().map(|it| it.labels.as_ref()));
    Ok(labels.filter_map(|labels| Some((Cgroup::among(labels)?, labels?.get(STACK_OF)?.clone()))).collect())
}

/// Removes the stacks that the filter selects. One that fails does not keep the others.
pub(super) async fn remove_selected(api: &Api, filter: &HashMap<String, Vec<String>>) -> Result<(), Failure> {
    let mut outcome = Ok(());
    for stack in find(api, &api.list(filter).await?, filter).await?.keys() {
        outcome = outcome.and(stack.remove(api).await);
    }
    outcome
}
