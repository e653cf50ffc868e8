//! What a stack may ask for. Its client may be anyone with a key.

use super::{Content, FOLDERS, MEMBERS, MOST_MEMBERS, Member, Mount, Stack, VOLUMES};
use crate::text::shortened;
use crate::{image, volume};

/// As JSON. Ten revisions stay in an action's history.
const MAX_BYTES: usize = 192 << 10;
const MAX_NAME_BYTES: usize = 63;
const MAX_PATH_BYTES: usize = 1024;
const MOST_MOUNTS: usize = 100;
const MOST_STOP_MS: u64 = 600_000;
/// The others raise a process above those of other containers.
const ULIMITS: [&str; 12] =
    ["as", "core", "cpu", "data", "fsize", "locks", "memlock", "nofile", "nproc", "rss", "sigpending", "stack"];
/// Each concerns only the member's own network, and takes no memory beyond its charge.
const SYSCTLS: [&str; 13] = [
    "net.core.somaxconn",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_max_syn_backlog",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_tw_reuse",
    "net.ipv6.conf.all.disable_ipv6",
    "net.ipv6.conf.default.disable_ipv6",
    "net.ipv6.conf.lo.disable_ipv6",
];
const TMPFS_OPTIONS: [&str; 12] =
    ["exec", "gid", "mode", "noatime", "nodev", "noexec", "nosuid", "nr_inodes", "ro", "rw", "size", "uid"];
/// The one path below `/dev` that is the member's own.
const SHARED_MEMORY: &str = "/dev/shm";

impl Stack {
    pub fn check(&self) -> Result<(), String> {
        if !(1..=MOST_MEMBERS).contains(&self.members.len()) {
            return Err(format!("its stack has {} members: give 1 to {MOST_MEMBERS}", self.members.len()));
        }
        if serde_json::to_vec(self).is_ok_and(|json| json.len() > MAX_BYTES) {
            return Err(format!("its stack takes more than {} KiB: move long texts to files", MAX_BYTES >> 10));
        }
        if let Some(fault) = self.faults().into_iter().next() {
            return Err(fault);
        }
        if !self.members.contains_key(&self.front) {
            return Err(format!("its stack has no member {}, which is to be its front", quoted(&self.front)));
        }
        if self.order().iter().flatten().count() < self.members.len() {
            return Err("the members of its stack depend on each other in a circle".to_owned());
        }
        match self.secret_files.keys().find(|path| !is_relative(path)) {
            Some(path) => Err(format!("{} is no path in its stack's files", quoted(path))),
            None => Ok(()),
        }
    }

    /// All that is wrong with single members, as `MEMBER: KEY: why`.
    pub fn faults(&self) -> Vec<String> {
        let mut all = Vec::new();
        for (name, member) in &self.members {
            let mut faults = Faults::default();
            faults.unless(is_name(name) && name.len() <= MAX_NAME_BYTES, "name", name, NAME_ADVICE);
            faults.add_of_program(member);
            faults.add_of_files(member, self.files.is_some());
            faults.add_of_network(member, self);
            all.extend(faults.0.iter().map(|fault| format!("{}: {fault}", shortened(name, 80).escape_debug())));
        }
        all
    }
}

const NAME_ADVICE: &str = "is no name: use up to 63 letters, digits, `.`, `-` and `_`";

#[derive(Default)]
struct Faults(Vec<String>);

impl Faults {
    fn unless(&mut self, is_right: bool, key: &str, value: &str, why: &str) {
        if !is_right {
            self.0.push(format!("{key}: {} {why}", quoted(value)));
        }
    }

    fn add_of_program(&mut self, member: &Member) {
        self.unless(image::is_name(&member.image), "image", &member.image, "is no name of an image");
        if let Some(upload) = &member.upload {
            self.unless(image::is_id(&upload.id), "upload", &upload.id, "is no id of an image");
            self.unless(image::is_arch(&upload.arch), "upload", &upload.arch, "is no processor");
        }
        for (name, value) in &member.environment {
            let is_right = !name.is_empty() && !name.contains(['=', '\0']) && !value.as_str().contains('\0');
            self.unless(is_right, "environment", name, "needs a name without `=`, and no NUL");
        }
        for name in member.ulimits.keys() {
            self.unless(ULIMITS.contains(&name.as_str()), "ulimits", name, "would concern the host: leave it out");
        }
        let amounts = [member.shm_bytes, member.memory_bytes, member.nano_cpus, member.pids_limit];
        for amount in amounts.into_iter().flatten() {
            self.unless(amount > 0, "limits", &amount.to_string(), "is no amount: leave it out");
        }
        let ms = member.stop_timeout_ms();
        self.unless(ms <= MOST_STOP_MS, "stop_grace_period", &format!("{ms}ms"), "is too long: give at most 10m");
    }

    fn add_of_files(&mut self, member: &Member, has_files: bool) {
        let count = member.mounts.len() + member.tmpfs.len();
        self.unless(
            count <= MOST_MOUNTS,
            "volumes",
            &count.to_string(),
            &format!("mounts are more than {MOST_MOUNTS}"),
        );
        for (key, path) in
            member.mounts.keys().map(|it| ("volumes", it)).chain(member.tmpfs.keys().map(|it| ("tmpfs", it)))
        {
            let is_right = volume::path(path).is_ok_and(|plain| plain == *path) || path == SHARED_MEMORY;
            self.unless(is_right, key, path, "can't be mounted: give a whole path outside /dev, /proc and /sys");
        }
        for (path, Mount { kept, content, .. }) in &member.mounts {
            let has_content = match content {
                Content::Shipped(entry) => has_files && is_name(entry),
                Content::Nothing | Content::Image => kept.is_some(),
            };
            self.unless(has_content, "volumes", path, "is neither kept nor shipped");
            if let Some(kept) = kept {
                // The places of the volumes that images declare are not in the model, so no mount may hold one.
                let has_depth =
                    matches!(Vec::from_iter(kept.split('/'))[..], [VOLUMES | FOLDERS, _, ..] | [MEMBERS, _, _]);
                let is_right = is_relative(kept) && has_depth;
                self.unless(is_right, "volumes", kept, "is no place in the stack's volume");
            }
        }
        for option in member.tmpfs.values().flat_map(|options| options.split_terminator(',')) {
            let is_known = option.split('=').next().is_some_and(|name| TMPFS_OPTIONS.contains(&name));
            self.unless(is_known, "tmpfs", option, "is no option that a member may have");
        }
    }

    fn add_of_network(&mut self, member: &Member, stack: &Stack) {
        for other in member.depends_on.keys() {
            self.unless(stack.members.contains_key(other), "depends_on", other, "is no member");
        }
        if let Some(other) = &member.network_of {
            let has_own = stack.members.get(other).is_some_and(|other| other.network_of.is_none());
            let is_right = has_own && member.depends_on.contains_key(other);
            self.unless(is_right, "network_mode", other, "has to be a dependency with a network of its own");
        }
        let names = member.aliases.iter().chain(&member.hostname).map(|name| ("aliases", name));
        for (key, name) in names.chain(member.extra_hosts.iter().map(|(name, _)| ("extra_hosts", name))) {
            self.unless(is_name(name), key, name, "is no host name");
        }
        for name in &member.dns_search {
            self.unless(is_name(name) || name == ".", "dns_search", name, "is no domain");
        }
        for name in member.sysctls.keys() {
            self.unless(SYSCTLS.contains(&name.as_str()), "sysctls", name, "is no setting that a member may have");
        }
    }
}

fn is_name(text: &str) -> bool {
    text.len() <= 253
        && text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// A colon would end the source of one of Docker's binds.
fn is_relative(path: &str) -> bool {
    let is_part = |part: &str| !matches!(part, "" | "." | "..") && !part.contains(|c: char| c.is_control() || c == ':');
    path.len() <= MAX_PATH_BYTES && path.split('/').all(is_part)
}

fn quoted(text: &str) -> String {
    format!("`{}`", shortened(text, 80).escape_debug())
}
