//! Recognises the files that hold passwords and keys, and takes them out of a listing.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::LazyLock;

use embermesh_types::text;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::{Entry, Form, Listing, needs};

/// Where programs keep a user's passwords. No module needs such a file.
const LOGINS: &str = "*.env .env.* .env-* .env_* .envrc .dev.vars .npmrc .pypirc .netrc .pgpass .my.cnf .htpasswd .s3cfg .boto \
    .git-credentials .vault-token .wskprops .*_history **/.docker/config.json kubeconfig id_rsa id_dsa id_ecdsa id_ed25519 \
    *.kdbx *.tfstate *.tfstate.backup";
const LOGIN_FOLDERS: &str = ".ssh .gnupg .aws .azure .kube **/.config/gcloud **/.config/gh";
/// Modules bring such files of their own, for tests and as stores of certificates.
const KEYS: &str = "*.key *.p12 *.pfx *.ppk *.jks *.keystore credentials.json client_secret*.json secrets.toml secrets.json \
    secrets.yml secrets.yaml *.tfvars !*truststore* !cacerts.*";
const SAMPLES: [&str; 4] = [".example", ".sample", ".template", ".dist"];
/// Files of these sizes are searched for keys.
const READ_BYTES: std::ops::RangeInclusive<u64> = 32..=64 << 10;
/// The first line of a key's base64 has at least so many letters.
const LEAST_KEY_LETTERS: usize = 40;

impl Listing {
    /// Leaves out each secret that no `!PATTERN` names.
    pub(super) fn leave_out_secrets(&mut self) {
        let mut entries = std::mem::take(&mut self.entries);
        self.take_secrets_from(&mut entries);
        self.entries = entries;
    }

    /// Does the same for what an installer has made of this folder, since a build script may copy a `.env`.
    pub(in crate::commands) fn leave_out_secrets_of(&mut self, installed: &mut Self, folder: &Path) {
        self.take_secrets_from(&mut installed.entries);
        // It may also copy `public/uploads` to `dist/uploads`, where it may put what it builds of `src/uploads` too.
        let mut ignored_data = HashMap::<_, Vec<_>>::new();
        for (name, _) in self.ignored.iter().filter(|(name, _)| needs::is_data(name, folder.join(name).is_dir())) {
            ignored_data.entry(name.rsplit('/').next()).or_default().push(folder.join(name));
        }
        let is_copy = |name: &str| {
            let parts = Vec::from_iter(name.split('/'));
            parts.iter().enumerate().any(|(at, part)| {
                let mut sources = ignored_data.get(&Some(*part)).into_iter().flatten();
                sources.any(|source| parts[at + 1..].iter().fold(source.clone(), |path, it| path.join(it)).is_file())
            })
        };
        let beside_code = modules_beside_code(&installed.entries);
        installed.entries.retain(|it| !is_copy(&it.name) || is_part_of_module(&it.name, &beside_code));
        let rebuilt: HashSet<_> = installed.entries.iter().map(|entry| &*entry.name).collect();
        self.ignored.retain(|(name, _)| !rebuilt.contains(&**name));
    }

    /// A source file that is left out for the key in it. The app may miss it only long after its trial.
    pub(in crate::commands) fn program_with_key(&self) -> Option<&str> {
        let is_test =
            |name: &str| name.split(['/', '.', '_', '-']).any(|word| ["test", "tests", "spec"].contains(&word));
        self.secrets
            .iter()
            .map(String::as_str)
            .find(|name| needs::is_program(name) && !is_login(name, false) && !is_test(name))
    }

    fn take_secrets_from(&mut self, entries: &mut Vec<Entry>) {
        let beside_code = modules_beside_code(entries);
        // The last folder of logins, and whether it is packed.
        let mut logins = None::<(String, bool)>;
        entries.retain(|entry| {
            if let Some((_, is_packed)) = logins.as_ref().filter(|(folder, _)| entry.name.starts_with(folder)) {
                return *is_packed;
            }
            if !is_secret(entry, &beside_code) {
                return true;
            }
            let is_packed = self.excluded.ask_by_name_for(&entry.name, entry.form == Form::Folder);
            logins = Some((format!("{}/", entry.name), is_packed));
            let names = if is_packed { &mut self.packed_secrets } else { &mut self.secrets };
            names.push(entry.name.to_string());
            is_packed
        });
    }
}

/// Judges by the name alone.
pub(in crate::commands) fn is_login(name: &str, is_folder: bool) -> bool {
    static FILES: LazyLock<Gitignore> = LazyLock::new(|| any_of(LOGINS));
    static FOLDERS: LazyLock<Gitignore> = LazyLock::new(|| any_of(LOGIN_FOLDERS));
    let name = name.to_lowercase();
    let patterns = if is_folder { &FOLDERS } else { &FILES };
    patterns.matched(&name, is_folder).is_ignore() && !SAMPLES.iter().any(|ending| name.ends_with(ending))
}

/// Whether the real path of a link's target is a login, or lies in a folder of them.
pub(super) fn is_among_logins(real: &Path) -> bool {
    real.ancestors().any(|path| is_login(path.to_string_lossy().trim_start_matches('/'), path.is_dir()))
}

fn is_secret(entry: &Entry, beside_code: &HashSet<String>) -> bool {
    match entry.form {
        Form::Link { .. } => false,
        Form::Folder => is_login(&entry.name, true),
        Form::File { .. } => is_secret_file(&entry.name, &entry.path(), entry.bytes, beside_code),
    }
}

/// For a file outside a listing.
pub(in crate::commands) fn holds_secret(path: &Path, bytes: u64) -> bool {
    is_secret_file(path.to_string_lossy().trim_start_matches('/'), path, bytes, &HashSet::new())
}

fn is_secret_file(name: &str, path: &Path, bytes: u64, beside_code: &HashSet<String>) -> bool {
    static NAMES: LazyLock<Gitignore> = LazyLock::new(|| any_of(KEYS));
    if is_login(name, false) {
        return true;
    } else if is_part_of_module(name, beside_code) {
        return false;
    }
    let text = if READ_BYTES.contains(&bytes) { text::read(path).unwrap_or_default() } else { String::new() };
    let is_public =
        ["-----BEGIN PUBLIC KEY", "-----BEGIN RSA PUBLIC KEY", "-----BEGIN PGP PUBLIC KEY", "-----BEGIN CERT"]
            .iter()
            .any(|start| text.starts_with(start));
    has_private_key(&text) || NAMES.matched(name.to_lowercase(), false).is_ignore() && !is_public
}

/// A program that reads keys has their first line too, but no base64 after it.
fn has_private_key(text: &str) -> bool {
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/".contains(c);
    let mut rests =
        ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----"].into_iter().flat_map(|mark| text.split(mark).skip(1));
    let is_key = |rest: &str| {
        let body = rest.split_once("-----END").map_or("", |(body, _)| body);
        body.split(|c| !is_base64(c)).any(|run| run.len() >= LEAST_KEY_LETTERS)
    };
    let is_key_file =
        text.starts_with("-----BEGIN") && text.lines().next().is_some_and(|it| it.contains("PRIVATE KEY"));
    is_key_file || rests.any(is_key)
}

/// One matcher for all the patterns, since each file of each module is tried.
fn any_of(patterns: &str) -> Gitignore {
    let mut builder = GitignoreBuilder::new(".");
    for pattern in patterns.split(' ') {
        builder.add_line(None, pattern).expect("our own pattern is valid");
    }
    builder.build().expect("our own patterns are valid")
}

fn is_part_of_module(name: &str, beside_code: &HashSet<String>) -> bool {
    // A file that lies directly in `node_modules` belongs to no module.
    name.rsplit('/').skip(2).any(|folder| needs::MODULE_FOLDERS.contains(&folder))
        || name.match_indices('/').any(|(at, _)| beside_code.contains(&name[..at]))
}

/// The packages that pip has installed elsewhere than in a `site-packages`.
fn modules_beside_code(entries: &[Entry]) -> HashSet<String> {
    let records = entries.iter().filter(|it| it.name.ends_with(".dist-info") && !it.name.contains("site-packages/"));
    let mut folders = HashSet::new();
    let mut modules = HashSet::new();
    for record in records {
        let folder = record.name.trim_suffix(record.file_name());
        if folders.insert(folder) {
            let names = needs::installed_in(&record.root.path.join(folder));
            modules.extend(names.iter().map(|name| format!("{folder}{name}")));
        }
    }
    modules
}
