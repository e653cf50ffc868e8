//! Checks an [uploaded image](embermesh_types::image), and writes a new archive of it for the engine, in one pass.
//!
//! Only the layers' bytes and known settings are taken over, so no name, path or link of the upload reaches the engine.
//! The manifest comes last, and without it the engine loads nothing.

use std::collections::HashMap;
use std::env::consts::ARCH;
use std::io::{self, Read, Write};

use embermesh_types::bundle::END_OF_ARCHIVE;
use embermesh_types::image::{CONFIG_FILE, Config, Files, MANIFEST_FILE, MAX_CONFIG_BYTES, arch_of, architecture_of};
use ring::digest::{Context, Digest, SHA256, digest};
use serde_json::{Map, Value};

use super::layer::{self, BLOCK};

/// Docker's own limit.
const MOST_LAYERS: usize = 125;
/// Each costs an inode, and far more disk than its header.
const MOST_FILES: u64 = 2_000_000;
/// Docker ignores the case of keys, so any other key could be a second spelling of one that is checked.
const SETTINGS: [&str; 9] =
    ["Cmd", "Entrypoint", "Env", "ExposedPorts", "Healthcheck", "StopSignal", "User", "Volumes", "WorkingDir"];

/// Blocks. `labels` replace the image's own.
pub(super) fn rewrite(from: impl Read, id: &str, labels: &[(&str, String)], to: &mut dyn Write) -> io::Result<()> {
    let mut archive = tar::Archive::new(from);
    // Otherwise a long name of any size would be read into memory.
    let mut entries = archive.entries()?.raw(true);
    let mut next_file = |what: &str| {
        let file = entries.next().transpose()?.filter(|entry| entry.header().entry_type().is_file());
        file.ok_or_else(|| malformed(&format!("it lacks {what}")))
    };
    let mut config = read_config(next_file(CONFIG_FILE)?, id)?;
    // The containerd store can't take two files of one name at a time, even from different archives.
    let unique = uuid::Uuid::new_v4().simple();
    let mut files = Files { config: format!("{unique}.json"), layers: Vec::new() };
    let (mut copied, mut files_left) = (HashMap::new(), MOST_FILES);
    for layer in &mut config.rootfs.diff_ids {
        if !copied.contains_key(layer) {
            let (file, name) =
                (next_file(&format!("the layer {layer:.71}"))?, format!("{unique}-{}.tar", copied.len()));
            let bytes = file.size().saturating_add((padding(file.size()).len() + END_OF_ARCHIVE.len()) as u64);
            let digest = append(to, &name, bytes, |to| copy_layer(file, layer, &mut files_left, to))?;
            copied.insert(layer.clone(), (name, digest));
        }
        let (name, digest) = copied[layer].clone();
        files.layers.push(name);
        *layer = digest;
    }
    let settings = config.config.get_or_insert_default();
    settings.retain(|key, _| SETTINGS.contains(&key.as_str()));
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), Value::from(value.as_str())));
    settings.insert("Labels".to_owned(), Map::from_iter(labels).into());
    for (name, json) in
        [(&*files.config, serde_json::to_vec(&config)?), (MANIFEST_FILE, serde_json::to_vec(&[&files])?)]
    {
        append(to, name, json.len() as u64, |to| to.write_all(&json))?;
    }
    to.write_all(&END_OF_ARCHIVE)
}

fn read_config(file: impl Read, id: &str) -> io::Result<Config> {
    let mut json = Vec::new();
    file.take(MAX_CONFIG_BYTES).read_to_end(&mut json)?;
    if shown(digest(&SHA256, &json)) != id {
        return Err(malformed("it does not begin with the configuration of that image"));
    }
    let config: Config = serde_json::from_slice(&json)
        .map_err(|error| malformed(&format!("its configuration is not valid ({error})")))?;
    let Config { os, architecture, rootfs, .. } = &config;
    if os != "linux" || arch_of(architecture) != ARCH {
        let own = architecture_of(ARCH);
        return Err(io::Error::other(format!(
            "it is built for {os:.20}/{architecture:.20}: build it with `--platform linux/{own}`"
        )));
    }
    if rootfs.diff_ids.len() > MOST_LAYERS {
        return Err(io::Error::other(format!("it has more than the {MOST_LAYERS} layers that Docker takes")));
    }
    Ok(config)
}

/// Returns the digest of the copy, which has a second end marker. An engine gives a layer that it has to any image that
/// names its digest, also to one from a registry. The copy's digest is known only to those who have the layer's bytes.
fn copy_layer(
    from: tar::Entry<'_, impl Read>,
    wanted: &str,
    files_left: &mut u64,
    to: &mut dyn Write,
) -> io::Result<String> {
    let bytes = from.size();
    let mut copying = Copying { from: from.take(bytes), to, hash: Context::new(&SHA256) };
    layer::check(&mut copying, files_left)?;
    io::copy(&mut copying, &mut io::sink())?;
    if copying.from.limit() > 0 || shown(copying.hash.clone().finish()) != wanted {
        return Err(malformed(&format!("it has other bytes in place of the layer {wanted:.71}")));
    }
    // Some tools end a layer right after the bytes of its last file.
    copying.put(padding(bytes))?;
    copying.put(&END_OF_ARCHIVE)?;
    Ok(shown(copying.hash.finish()))
}

fn append<T>(
    to: &mut dyn Write,
    name: &str,
    bytes: u64,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    let mut header = tar::Header::new_gnu();
    header.set_path(name)?;
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o600);
    header.set_size(bytes);
    header.set_cksum();
    to.write_all(header.as_bytes())?;
    let written = write(to)?;
    to.write_all(padding(bytes))?;
    Ok(written)
}

/// Fills the last block of so many bytes.
fn padding(bytes: u64) -> &'static [u8] {
    &END_OF_ARCHIVE[..(bytes.wrapping_neg() % BLOCK) as usize]
}

/// Hashes and writes what is read through it.
struct Copying<'a, R> {
    from: R,
    to: &'a mut dyn Write,
    hash: Context,
}

impl<R> Copying<'_, R> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.to.write_all(bytes)
    }
}

impl<R: Read> Read for Copying<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.from.read(buffer)?;
        self.put(&buffer[..bytes]).map(|()| bytes)
    }
}

pub(super) fn shown(digest: Digest) -> String {
    format!("sha256:{}", hex::encode(digest))
}

fn malformed(why: &str) -> io::Error {
    io::Error::other(format!("{why}: upload it again with `embermesh deploy --image`"))
}
