//! Recognises what an app needs to run although git ignores it: what was built or installed, and what its commands name.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use embermesh_types::text;
use serde_json::Value;

use super::{Patterns, is_environment};

/// The folders in which package managers keep one folder for each module.
pub(super) const MODULE_FOLDERS: [&str; 5] =
    ["node_modules", "bower_components", "site-packages", "dist-packages", "vendor"];
const BUILT_FOLDERS: &str = "dist dist-* build _build out target bin lib publish generated __generated__ .next .nuxt .output \
    .svelte-kit .yarn _site public static staticfiles static_root static-root collected_static collectstatic \
    **/public/assets **/public/packs **/public/vite **/public/css **/public/js **/static/css **/static/js \
    **/static/assets **/static/bundles **/assets/builds virtualenv __pypackages__ *.egg-info";
/// One of these lies at the top of a project. Phoenix builds into its `priv`.
const PROJECT_FILES: &str = "package.json manage.py __init__.py pyproject.toml requirements.txt go.mod ../mix.exs";
/// Compilers write these beside their sources.
const BUILT_FILES: &str = "*.so *.so.[0-9]* *.node *.wasm *.jar *.class *.mo *.css *.min.js *.bundle.js bundle.js *_pb2.py \
    *_pb2_grpc.py _version.py .pnp.* webpack-stats.json mix-manifest.json";
const DATABASES: &str = "*.db *.sqlite *.sqlite3 *.duckdb *.rdb";
/// People and programs leave these anywhere, and no build makes them.
const OTHER_DATA: &str =
    "*.*-wal *.*-shm *.*-journal *.sql *.sql.* *.dump *.bak *.log *.log.* *.csv *.xlsx uploads/ backups/";
const SOURCE_ENDINGS: [&str; 5] = ["ts", "tsx", "mts", "jsx", "coffee"];
/// Such a program loads the files beside it.
const SCRIPT_ENDINGS: [&str; 6] = ["js", "mjs", "cjs", "py", "jar", "dll"];
/// A function begins at one of these.
pub(in crate::commands) const ENTRY_FILES: [&str; 6] =
    ["__main__.py", "main__.py", "main.py", "index.js", "index.mjs", "index.cjs"];
/// A larger file is no start script.
const MOST_SCRIPT_BYTES: u64 = 64 << 10;

/// The files and folders that start the app, by their names in its folder.
pub(super) fn named_by(folder: &Path, commands: &[String]) -> Vec<String> {
    let package: Value =
        text::read(&folder.join("package.json")).map_or(Value::Null, |text| text.parse().unwrap_or_default());
    let command = commands.join("\n");
    let words = Vec::from_iter(words_of(&command));
    let is_run = |name: &str| name == "start" || words.contains(&name);
    let of_package = package["scripts"].as_object().into_iter().flatten().filter(|(name, _)| is_run(name));
    let of_package = of_package.map(|(_, script)| script).chain([&package["main"]]).filter_map(Value::as_str);
    let scripts = with_scripts(folder, &of_package.fold(command.clone(), |all, script| all + "\n" + script));

    let mut named = Vec::new();
    for word in words_of(&scripts).chain(ENTRY_FILES) {
        let Some(name) = name_in_folder(word) else { continue };
        let path = folder.join(&name);
        let Ok(about) = path.metadata() else { continue };
        let is_script = path.extension().is_some_and(|ending| SCRIPT_ENDINGS.iter().any(|it| ending == *it));
        // A script also names the files that it writes or removes, so only its programs count.
        let is_needed = match about.is_dir() {
            true => ["index.html", "__init__.py"].iter().chain(&ENTRY_FILES).any(|file| path.join(file).is_file()),
            false => !is_data(&name, false) && (is_script || about.mode() & 0o100 != 0 || words.contains(&word)),
        };
        if is_needed {
            named.extend(name.rsplit_once('/').filter(|_| is_script).map(|(parent, _)| parent.to_owned()));
            named.push(name);
        }
    }
    named
}

/// The patterns that ask for each Python environment into which the command, or a shell script that it names, has a path.
pub(in crate::commands) fn used_environments(folder: &Path, command: &str) -> Vec<String> {
    let command = with_scripts(folder, command);
    let names = command.split(|c: char| !c.is_alphanumeric() && !"._-".contains(c));
    let is_used = |name: &&str| command.contains(&format!("{name}/")) && is_environment(&folder.join(name));
    names.filter(is_used).map(|name| format!("!/{name}")).collect()
}

/// The names that `pip install --target` has made in this folder.
pub(super) fn installed_in(folder: &Path) -> Vec<String> {
    let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let records = paths.filter(|path| path.extension() == Some("dist-info".as_ref()));
    let mut names = Vec::new();
    for record in records.filter_map(|about| text::read(&about.join("RECORD")).ok()) {
        names.extend(record.lines().filter_map(|line| line.split(['/', ',']).next()).map(str::to_owned));
        names.dedup();
    }
    names
}

pub(super) fn is_built_folder(name: &str) -> bool {
    static NAMES: LazyLock<Patterns> = LazyLock::new(|| Patterns::default().and(BUILT_FOLDERS.split(' ')));
    NAMES.verdict(name, true).is_some()
}

/// Whether it is a `public` or `static` that lies neither at the top of a project nor holds a site, as Laravel's `storage/app/public`.
pub(super) fn may_hold_uploads(root: &Path, name: &str) -> bool {
    let Some((parent, "public" | "static")) = name.rsplit_once('/') else { return false };
    let is_project = PROJECT_FILES.split(' ').any(|file| root.join(parent).join(file).exists());
    !is_project && !root.join(name).join("index.html").exists()
}

pub(super) fn is_program(name: &str) -> bool {
    name.rsplit_once('.')
        .is_some_and(|(_, ending)| SCRIPT_ENDINGS.contains(&ending) || SOURCE_ENDINGS.contains(&ending))
}

pub(super) fn is_built_file(name: &str) -> bool {
    static NAMES: LazyLock<Patterns> = LazyLock::new(|| Patterns::default().and(BUILT_FILES.split(' ')));
    NAMES.verdict(name, false).is_some()
}

/// The names of the files from which this JavaScript may have been compiled.
pub(super) fn sources_of(name: &str) -> impl Iterator<Item = String> {
    let stem = name.strip_suffix(".js").or_else(|| name.strip_suffix(".mjs"));
    stem.into_iter().flat_map(|stem| SOURCE_ENDINGS.map(|ending| format!("{stem}.{ending}")))
}

pub(super) fn is_database(name: &str) -> bool {
    static NAMES: LazyLock<Patterns> = LazyLock::new(|| Patterns::default().and(DATABASES.split(' ')));
    NAMES.verdict(name, false).is_some()
}

pub(super) fn is_data(name: &str, is_folder: bool) -> bool {
    static NAMES: LazyLock<Patterns> = LazyLock::new(|| Patterns::default().and(OTHER_DATA.split(' ')));
    NAMES.verdict(name, is_folder).is_some() || !is_folder && is_database(name)
}

/// The command, and the text of each shell script that it names.
fn with_scripts(folder: &Path, command: &str) -> String {
    let files = words_of(command).map(|word| folder.join(word));
    let is_small = |file: &PathBuf| file.metadata().is_ok_and(|it| it.is_file() && it.len() <= MOST_SCRIPT_BYTES);
    let scripts = files.filter(is_small).filter_map(|file| {
        let text = fs::read_to_string(&file).ok()?;
        (text.starts_with("#!") || file.extension().is_some_and(|it| it == "sh")).then_some(text)
    });
    scripts.fold(command.to_owned(), |all, script| all + "\n" + &script)
}

fn words_of(command: &str) -> impl Iterator<Item = &str> {
    let lines = command.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.flat_map(|line| line.split(|c: char| c.is_whitespace() || ";&|()\"'=:".contains(c)))
}

/// `None` for a path that leaves the folder, or is the folder itself.
fn name_in_folder(word: &str) -> Option<String> {
    let mut parts = Vec::new();
    for part in Path::new(word.trim_prefix("$PWD/")).components() {
        match part {
            Component::Normal(part) => parts.push(part.to_str()?),
            Component::CurDir => {}
            _ => return None,
        }
    }
    (!parts.is_empty()).then(|| parts.join("/"))
}
