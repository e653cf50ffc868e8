//! Turns the keys of one service into a member, except for its mounts and its ports. Each other key is refused by its name.

use std::collections::BTreeSet;

use embermesh_types::image::CAPABILITIES;
use embermesh_types::quantity;
use embermesh_types::stack::{Condition, Dependency, Health, Member, Restart, Text, Ulimit};
use serde_json::Value;

use super::config::{self, Config, Keys, Number, Service};
use super::plan::{Remarks, Source};

/// These concern only Compose, or other tools on Docker's host.
const WITHOUT_EFFECT: [&str; 8] =
    ["annotations", "attach", "develop", "env_file", "label_file", "labels", "logging", "profiles"];
/// The values that ask for no more than a member has anyway.
const USUAL_VALUES: [(&str, &str); 6] = [
    ("cgroup", "private"),
    ("ipc", "private"),
    ("ipc", "shareable"),
    ("isolation", "default"),
    ("privileged", "false"),
    ("runtime", "runc"),
];
/// The mesh shares a node out by itself.
const SHARES: [&str; 8] = [
    "blkio_config",
    "cpu_shares",
    "cpuset",
    "mem_reservation",
    "mem_swappiness",
    "memswap_limit",
    "oom_kill_disable",
    "oom_score_adj",
];
const OF_HOST: [&str; 12] = [
    "cgroup",
    "cgroup_parent",
    "device_cgroup_rules",
    "devices",
    "gpus",
    "ipc",
    "pid",
    "privileged",
    "runtime",
    "use_api_socket",
    "userns_mode",
    "uts",
];
pub(super) const NEEDS_HOST: &str =
    "needs the host, which a member does not get: remove it, or leave this service on Docker";

pub(super) fn of(name: &str, config: &Config, source: &Source, remarks: &mut Remarks<'_>) -> Member {
    let service = &config.services[name];
    let words = |words: &Vec<String>| words.iter().map(|word| source.text_of_word(word)).collect();
    let variable = |(name, value): (&String, &Option<String>)| {
        Some((name.clone(), source.text_of_variable(name, value.as_ref()?)))
    };
    let limits = &service.deploy.resources.limits;
    let amount = |of_deploy: &Option<Number>, own: &Option<Number>, unit: f64| {
        of_deploy.as_ref().or(own.as_ref()).map(|it| (it.value() * unit) as i64).filter(|amount| *amount > 0)
    };
    let ulimit = |(name, limit): (&String, &config::Ulimit)| match *limit {
        config::Ulimit::Both(both) => (name.clone(), Ulimit { soft: both, hard: both }),
        config::Ulimit::Each { soft, hard } => (name.clone(), Ulimit { soft, hard }),
    };
    let mut member = Member {
        image: service.image.clone().unwrap_or_else(|| format!("{}-{name}", config.name)),
        entrypoint: service.entrypoint.as_ref().map(words),
        command: service.command.as_ref().map(words),
        environment: service.environment.iter().filter_map(variable).collect(),
        healthcheck: health_of(&service.healthcheck, source, remarks),
        restart: restart_of(name, config),
        stop_signal: service.stop_signal.clone(),
        stop_grace_period_ms: milliseconds("stop_grace_period", &service.stop_grace_period, remarks).map(u64::from),
        user: service.user.clone(),
        group_add: service.group_add.clone(),
        working_dir: service.working_dir.clone(),
        init: service.init,
        tty: service.tty,
        stdin_open: service.stdin_open,
        read_only: service.read_only,
        shm_bytes: amount(&None, &service.shm_size, 1.0),
        memory_bytes: amount(&limits.memory, &service.mem_limit, 1.0),
        nano_cpus: amount(&limits.cpus, &service.cpus, 1e9),
        pids_limit: amount(&limits.pids, &service.pids_limit, 1.0),
        ulimits: service.ulimits.iter().map(ulimit).collect(),
        cap_drop: dropped_capabilities(service, remarks),
        sysctls: service.sysctls.clone(),
        ..Member::default()
    };
    for (other, dependency) in service.depends_on.iter().filter(|(other, _)| config.services.contains_key(*other)) {
        let condition = match &*dependency.condition {
            "service_healthy" => Condition::Healthy,
            "service_completed_successfully" => Condition::Completed,
            _ => Condition::Started,
        };
        member
            .depends_on
            .insert(other.clone(), Dependency { condition, is_optional: dependency.required == Some(false) });
    }
    add_names(&mut member, name, config, remarks);
    add_network(&mut member, service, config, remarks);
    check_rest(service, remarks);
    member
}

/// Refuses each key that has an effect.
pub(super) fn refuse_others(other: &Keys, remarks: &mut Remarks<'_>) {
    for (key, value) in other.iter().filter(|(key, value)| !key.starts_with("x-") && !value.is_null()) {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match key.as_str() {
            key if WITHOUT_EFFECT.contains(&key) || USUAL_VALUES.contains(&(key, &text)) => {}
            key if SHARES.contains(&key) => remarks.note(key, "is ignored, since the mesh shares a node out by itself"),
            key if OF_HOST.contains(&key) => remarks.refuse(key, NEEDS_HOST),
            "platform" => remarks.note(key, "is ignored: the image has to fit the nodes' processor"),
            "volumes_from" => remarks.refuse(key, "is not supported: give both services a named volume"),
            "external_links" => remarks.refuse(key, "is not supported: deploy that with --tcp, and use NAME.internal"),
            _ => remarks.refuse(key, "is not supported: remove it"),
        }
    }
}

fn check_rest(service: &Service, remarks: &mut Remarks<'_>) {
    refuse_others(&service.other, remarks);
    for option in service.security_opt.iter().filter(|it| !it.starts_with("no-new-privileges") || it.ends_with("false"))
    {
        remarks.refuse("security_opt", &format!("`{option}` {NEEDS_HOST}"));
    }
    for (key, _) in service.deploy.resources.reservations.iter().filter(|(_, value)| **value != Value::Null) {
        match key.as_str() {
            "memory" | "cpus" => remarks.note("deploy", &format!("the reservation of {key} is ignored")),
            _ => remarks.refuse("deploy", &format!("the reservation of {key} {NEEDS_HOST}")),
        }
    }
    if let Some(count @ 2..) = service.deploy.replicas.or(service.scale) {
        remarks.refuse(
            "replicas",
            &format!("a member runs once, not {count} times: give 1, or deploy it apart with --instances"),
        );
    }
}

fn health_of(check: &config::Healthcheck, source: &Source, remarks: &mut Remarks<'_>) -> Health {
    let kind = check.test.first().filter(|_| !check.disable).cloned().or(check.disable.then(|| "NONE".to_owned()));
    let words = check.test.iter().skip(1).map(|word| source.text_of_word(word));
    Health {
        test: kind.map(Text::Plain).into_iter().chain(words).collect(),
        interval_ms: milliseconds("healthcheck", &check.interval, remarks),
        timeout_ms: milliseconds("healthcheck", &check.timeout, remarks),
        start_period_ms: milliseconds("healthcheck", &check.start_period, remarks),
        retries: check.retries,
    }
}

fn milliseconds(key: &str, text: &Option<String>, remarks: &mut Remarks<'_>) -> Option<u32> {
    let duration = quantity::duration(text.as_ref()?).inspect_err(|why| remarks.refuse(key, why)).ok()?;
    Some(duration.as_millis().try_into().unwrap_or(u32::MAX))
}

/// Nobody runs `docker compose up` again here. So without a `restart`, a server starts again after a crash, and a job does not.
fn restart_of(name: &str, config: &Config) -> Restart {
    let service = &config.services[name];
    if let Some(policy) = &service.deploy.restart_policy {
        return match policy.condition.as_deref() {
            Some("none") => Restart::No,
            Some("on-failure") => Restart::OnFailure(policy.max_attempts.filter(|most| *most > 0)),
            _ => Restart::Always,
        };
    }
    let conditions =
        Vec::from_iter(config.services.values().filter_map(|other| Some(&*other.depends_on.get(name)?.condition)));
    let is_server = !conditions.is_empty() || !service.ports.is_empty() || !service.expose.is_empty();
    match service.restart.as_deref().map(|text| text.split_once(':').unwrap_or((text, ""))) {
        None if is_server && !conditions.contains(&"service_completed_successfully") => Restart::OnFailure(None),
        Some(("always" | "unless-stopped", _)) => Restart::Always,
        Some(("on-failure", most)) => Restart::OnFailure(most.parse().ok().filter(|most| *most > 0)),
        _ => Restart::No,
    }
}

fn dropped_capabilities(service: &Service, remarks: &mut Remarks<'_>) -> BTreeSet<String> {
    let [added, dropped] = [&service.cap_add, &service.cap_drop]
        .map(|names| Vec::from_iter(names.iter().map(|name| name.to_uppercase().trim_prefix("CAP_").to_owned())));
    for name in added.iter().filter(|name| !CAPABILITIES.contains(&name.as_str())) {
        remarks.refuse("cap_add", &format!("`{name}` {NEEDS_HOST}"));
    }
    let is_dropped = |name: &String| dropped.iter().any(|it| it == name || it == "ALL") && !added.contains(name);
    CAPABILITIES.map(str::to_owned).into_iter().filter(is_dropped).collect()
}

fn add_names(member: &mut Member, name: &str, config: &Config, remarks: &mut Remarks<'_>) {
    let service = &config.services[name];
    let links = config.services.values().flat_map(|other| &other.links).filter_map(|link| link.split_once(':'));
    member.hostname.clone_from(&service.hostname);
    member.aliases.extend(links.filter(|(linked, _)| *linked == name).map(|(_, alias)| alias.to_owned()));
    member.aliases.insert(service.container_name.clone().unwrap_or_else(|| format!("{}-{name}-1", config.name)));
    for attachment in service.networks.values().flatten() {
        member.aliases.extend(attachment.aliases.iter().cloned());
        for key in attachment.other.keys().filter(|key| !key.ends_with("priority") && !key.starts_with("x-")) {
            remarks.refuse(
                "networks",
                &format!("`{key}` is not supported, since a stack gets other addresses at each start: use names"),
            );
        }
    }
}

fn add_network(member: &mut Member, service: &Service, config: &Config, remarks: &mut Remarks<'_>) {
    let is_internal = |name: &String| config.networks.get(name).is_some_and(|network| network.internal);
    member.is_offline = !service.networks.is_empty() && service.networks.keys().all(is_internal);
    match service.network_mode.as_deref().map(|mode| (mode, mode.strip_prefix("service:"))) {
        None | Some(("bridge" | "default", _)) => {}
        Some(("none", _)) => member.is_offline = true,
        Some((_, Some(other))) => {
            member.network_of = Some(other.to_owned());
            member.depends_on.entry(other.to_owned()).or_default();
        }
        Some((mode, None)) => remarks.refuse("network_mode", &format!("`{mode}` {NEEDS_HOST}")),
    }
    for line in &service.extra_hosts {
        let (name, address) = line.split_once(['=', ':']).unwrap_or((line, ""));
        match address.trim_matches(['[', ']']).parse() {
            Ok(address) => _ = member.extra_hosts.insert((name.to_owned(), address)),
            Err(_) => remarks.refuse("extra_hosts", &format!("`{line}` {NEEDS_HOST}")),
        }
    }
    for server in &service.dns {
        member.dns.extend(
            server
                .parse::<std::net::IpAddr>()
                .inspect_err(|_| remarks.refuse("dns", &format!("`{server}` is no address"))),
        );
    }
    member.dns_search.clone_from(&service.dns_search);
}
