//! The requests that create a stack's anchor and its members. A member is confined as the image of any service is.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;

use bollard::models::{
    ContainerCreateBody, EndpointIpamConfig, EndpointSettings, HostConfig, NetworkingConfig, ResourcesUlimits,
};
use embermesh_types::image::CAPABILITIES;
use embermesh_types::service::as_host_label;
use embermesh_types::stack::{Member, Text};
use tokio::fs;

use super::mounts::Bind;
use super::{Image, Stack, volume_of};
use crate::docker::container::{Container, exec, service};
use crate::docker::engine::Shared;
use crate::docker::labels::{CONTAINER, STEP, STOP_TIMEOUT, VOLUME};
use crate::docker::spec::{self, Access, PROGRAM, SOCKET_FOLDER};
use crate::docker::stacks::ANCHOR;
use crate::network::buffers::{UNSENT_BYTES, UNSENT_SYSCTL};
use crate::network::gateway::Subnet;
use crate::network::internal::HOSTS_FILE;
use crate::service::USUAL_ENV;
use crate::{ContainerSpec, EngineError};

/// What the requests of all members have in common.
pub(super) struct Parts<'a> {
    pub(super) engine: &'a Shared,
    pub(super) container: &'a Container,
    pub(super) stack: &'a Stack,
    pub(super) spec: &'a ContainerSpec,
    pub(super) subnet: Subnet,
}

/// It has the stack's limit, so that a later agent can read that.
pub(super) fn anchor(
    engine: &Shared,
    stack: &Stack,
    spec: &ContainerSpec,
    image: String,
    network: String,
) -> Result<ContainerCreateBody, EngineError> {
    let mut labels = engine.owner.labels(spec);
    labels.extend(labels_of(engine, &spec.id, stack, spec)?);
    let (user, group) = spec::owner();
    Ok(ContainerCreateBody {
        image: Some(image),
        labels: Some(labels),
        user: Some(format!("{user}:{group}")),
        entrypoint: Some(vec![PROGRAM.to_owned()]),
        cmd: Some(vec![ANCHOR.to_owned()]),
        host_config: Some(HostConfig {
            network_mode: Some(network),
            readonly_rootfs: Some(true),
            userns_mode: Some("host".to_owned()),
            sysctls: Some([("net.ipv4.ip_forward".to_owned(), "1".to_owned())].into()),
            ..limits(engine, stack, spec, i64::try_from(spec.memory_mb << 20).ok())
        }),
        ..ContainerCreateBody::default()
    })
}

impl Parts<'_> {
    /// Also writes the member's hosts file.
    pub(super) async fn member(
        &self,
        name: &str,
        image: &Image,
        binds: &[Bind],
    ) -> Result<ContainerCreateBody, EngineError> {
        let Self { engine, container, stack, spec, subnet } = *self;
        let member = &stack.model.members[name];
        let service = spec.service.as_ref().ok_or_else(EngineError::no_service)?;
        let step = stack.model.order().iter().position(|step| step.contains(&name)).unwrap_or_default();
        let mut labels = labels_of(engine, &container.label, stack, spec)?;
        // Its image may have this label.
        labels.insert(CONTAINER.to_owned(), String::new());
        labels.insert(STEP.to_owned(), step.to_string());
        labels.insert(STOP_TIMEOUT.to_owned(), member.stop_timeout_ms().to_string());
        let words = |words: &Vec<Text>| words.iter().map(|word| word.as_str().to_owned()).collect();
        let proxies = format!("{},127.0.0.1,::1", subnet.gateway());
        let usual = USUAL_ENV.into_iter().chain([("FORWARDED_ALLOW_IPS", &*proxies)]);
        let own = member.environment.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut body = ContainerCreateBody {
            image: Some(image.name.clone()),
            labels: Some(labels),
            entrypoint: member.entrypoint.as_ref().map(words),
            cmd: member.command.as_ref().map(words),
            env: Some(service::environment(usual, &image.config, service, own, subnet.siblings())),
            user: member.user.clone(),
            working_dir: member.working_dir.clone(),
            tty: Some(member.tty),
            open_stdin: Some(member.stdin_open),
            stop_signal: member.stop_signal.clone(),
            stop_timeout: member.stop_timeout_ms().div_ceil(1000).try_into().ok(),
            healthcheck: Some(spec::no_health_checks()),
            host_config: Some(self.confinement(member)),
            ..ContainerCreateBody::default()
        };
        let address = stack.address_of(name);
        let host_name = self.join_network(name, address, &mut body);
        let host = body.host_config.get_or_insert_default();
        for Bind { source, path, access } in binds {
            spec::bind(engine.flavour, host, source, path, *access);
        }
        spec::bind(engine.flavour, host, &container.folder.run(), SOCKET_FOLDER, Access::ReadOnly);
        // Docker would write its own file anew at each start of the member, without the names of the TCP services.
        let file = container.hosts_folder().join(name);
        let written = async {
            fs::create_dir_all(container.folder.run()).await?;
            fs::create_dir_all(container.hosts_folder()).await?;
            fs::write(&file, hosts(member, address, &host_name)).await?;
            fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).await
        };
        written.await.map_err(|error| EngineError::Refused(format!("cannot write {}: {error}", file.display())))?;
        if !member.mounts.contains_key(HOSTS_FILE) {
            spec::bind(engine.flavour, host, &file, HOSTS_FILE, Access::Writable);
        }
        // Each bind would otherwise be labelled for the member that starts last.
        host.binds.iter_mut().flatten().for_each(|bind| *bind = bind.trim_suffix('Z').to_owned() + "z");
        if let Some(command) = spec.one_off() {
            exec::replace_server(&mut body, command);
        }
        Ok(body)
    }

    fn confinement(&self, member: &Member) -> HostConfig {
        let usual = limits(self.engine, self.stack, self.spec, member.memory_bytes);
        let mut ulimits = usual.ulimits.clone().unwrap_or_default();
        for (name, wanted) in &member.ulimits {
            let present = ulimits.extract_if(.., |it| it.name.as_ref() == Some(name)).next();
            let most = present.and_then(|it| it.hard);
            let within = |value: i64| Some(most.filter(|most| !(0..*most).contains(&value)).unwrap_or(value));
            ulimits.push(ResourcesUlimits {
                name: Some(name.clone()),
                soft: within(wanted.soft),
                hard: within(wanted.hard),
            });
        }
        // Docker refuses more processors than the host has.
        let processors = std::thread::available_parallelism().map_or(1, |count| count.get() as i64);
        HostConfig {
            cap_add: Some(
                CAPABILITIES.iter().filter(|it| !member.cap_drop.contains(**it)).map(|it| (*it).to_owned()).collect(),
            ),
            init: Some(member.init),
            readonly_rootfs: Some(member.read_only),
            group_add: Some(member.group_add.clone()),
            tmpfs: Some(member.tmpfs.clone().into_iter().collect()),
            shm_size: member.shm_bytes.or(usual.shm_size),
            nano_cpus: member.nano_cpus.filter(|nanos| *nanos < processors * 1_000_000_000),
            pids_limit: member.pids_limit.into_iter().chain(usual.pids_limit).min(),
            ulimits: Some(ulimits),
            ..usual
        }
    }

    /// Returns the member's host name.
    fn join_network(&self, name: &str, address: Ipv4Addr, body: &mut ContainerCreateBody) -> String {
        let members = &self.stack.model.members;
        let network = self.engine.owner.name(&self.container.label);
        let owner = self.stack.model.network_owner(name);
        let member = &members[owner];
        // Programs such as RabbitMQ name their data after their host.
        let host_name = member.hostname.clone().unwrap_or_else(|| as_host_label(owner));
        let host = body.host_config.get_or_insert_default();
        if owner != name && !self.container.is_one_off {
            host.network_mode = Some(format!("container:{network}.{owner}"));
            return host_name;
        }
        let mut sysctls = HashMap::from([(UNSENT_SYSCTL.to_owned(), UNSENT_BYTES.to_string())]);
        sysctls.extend(member.sysctls.clone());
        host.sysctls = Some(sysctls);
        host.dns = Some(member.dns.iter().map(ToString::to_string).collect());
        host.dns_search = Some(member.dns_search.clone());
        host.network_mode = Some(network.clone());
        let mut aliases = member.aliases.clone();
        aliases.extend([owner.to_owned(), host_name.clone()]);
        let endpoint = EndpointSettings {
            ipam_config: Some(EndpointIpamConfig { ipv4_address: Some(address.to_string()), ..Default::default() }),
            aliases: Some(aliases.into_iter().collect()),
            ..EndpointSettings::default()
        };
        body.networking_config = Some(NetworkingConfig { endpoints_config: Some([(network, endpoint)].into()) });
        body.hostname = Some(host_name.clone());
        host_name
    }
}

fn labels_of(
    engine: &Shared,
    label: &str,
    stack: &Stack,
    spec: &ContainerSpec,
) -> Result<HashMap<String, String>, EngineError> {
    let mut labels = engine.owner.labels_of_stack(label, &stack.cgroup.0);
    labels.insert(VOLUME.to_owned(), volume_of(spec)?.id.clone());
    Ok(labels)
}

/// Without `memory`, only the stack's limit applies.
fn limits(engine: &Shared, stack: &Stack, spec: &ContainerSpec, memory: Option<i64>) -> HostConfig {
    let usual = spec::limits(&engine.config, engine.flavour, spec);
    let mut host = HostConfig { memory, memory_swap: memory, cpu_shares: None, ..usual };
    engine.parent.iter().for_each(|parent| parent.place(&mut host));
    // The swappiness is that of the stack, which the agent changes.
    HostConfig { cgroup_parent: Some(stack.cgroup.as_parent()), memory_swappiness: None, ..host }
}

fn hosts(member: &Member, address: Ipv4Addr, host_name: &str) -> String {
    let extra = member.extra_hosts.iter().map(|(name, address)| format!("{address} {name}\n"));
    let first_label = host_name.split_once('.').map_or("", |(label, _)| label);
    let own = format!("{address} {host_name} {first_label}\n");
    ["127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n".to_owned()]
        .into_iter()
        .chain(extra)
        .chain([own])
        .collect()
}
