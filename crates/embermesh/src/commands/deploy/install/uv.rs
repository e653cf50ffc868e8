//! Has uv install a lock in the form of PEP 751, which has the URL and the hash of each file.

use std::path::Path;
use std::{fs, io};

use tokio::process::Command;
use toml::{Table, Value};

use super::Job;
use super::local;

/// The lock's paths begin at `base`.
pub(super) async fn install(lock: &str, base: &Path, job: &mut Job<'_>) -> io::Result<()> {
    let mut lock: Table =
        lock.parse().map_err(|error| io::Error::other(format!("pylock.toml can't be read: {error}")))?;
    let Some(Value::Array(packages)) = lock.get_mut("packages") else { return Ok(()) };
    let file = job.scratch.join("pylock.toml");
    let mut uv = Command::new("uv");
    uv.args(["pip", "install", "--quiet", "--link-mode=copy", "--no-compile-bytecode", "-r"]).arg(&file);
    uv.arg("--target").arg(job.packages()).args(["--python-version", &job.platform.version]).current_dir(&job.project);
    let is_foreign = !job.platform.is_that_of("python3".as_ref()).await;
    if is_foreign {
        uv.args(["--python-platform", &job.platform.uv_name()]);
    }
    for package in packages {
        // uv would keep an earlier build until the package's pyproject.toml changes.
        let built = package.get("directory").and(package.get("name")).and_then(Value::as_str);
        uv.args(built.map(|name| format!("--reinstall-package={name}")));
        settle_paths(package, base, job);
    }
    fs::write(&file, lock.to_string())?;
    job.record.is_by_uv = true;
    local::run_tidily(&mut uv, "`uv pip install`", &job.record.packages).await?;
    for about in local::paths_in(&job.packages()) {
        if is_foreign && fs::read_to_string(about.join("WHEEL")).is_ok_and(|tags| tags.contains("-linux_")) {
            let name = about.file_stem().unwrap_or_default().display();
            job.record.warnings.push(format!("{name} was compiled for this machine, and may not load on the nodes"));
        }
    }
    // These differ with each installation.
    let stamps = local::paths_in(&job.packages()).map(|path| path.join("uv_cache.json"));
    stamps.chain([job.packages().join(".lock")]).filter(|file| file.exists()).try_for_each(fs::remove_file)
}

/// Makes the paths absolute, and notes them as inputs. An editable package becomes a copy, since no node has its path.
fn settle_paths(value: &mut Value, base: &Path, job: &mut Job<'_>) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| settle_paths(item, base, job)),
        Value::Table(table) => {
            table.remove("editable");
            if let Some(Value::String(written)) = table.get_mut("path") {
                let path = base.join(&*written);
                job.record.note_package(&path);
                *written = path.display().to_string();
            }
            table.iter_mut().for_each(|(_, item)| settle_paths(item, base, job));
        }
        _ => {}
    }
}
