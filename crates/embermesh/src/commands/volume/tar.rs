//! `volume save|fill`.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read, Write as _};
use std::path::Path;

use embermesh_host::data_dir::DurableFile;
use embermesh_types::volume::{MAX_PART_BYTES, Transfer, VolumeView};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use hyper::Method;
use serde_json::json;

use super::{PATIENCE, confirm, describe_files, find, path_of, post};
use crate::cli::volume::ConfirmedArgs;
use crate::client::{Client, encoded};
use crate::commands::{CommandError, Exit};
use crate::output::{Output, human_bytes};

pub(super) async fn save(
    client: &Client,
    volume: &VolumeView,
    file: &Path,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let failed = |error| CommandError::Usage(format!("cannot write {}: {error}", file.display()));
    if file == Path::new("-") {
        if io::stdout().is_terminal() {
            return Err(CommandError::Usage("a tar is not for a terminal: name a file, or add a pipe".to_owned()));
        }
        download(client, volume, |part| Ok(output.bytes(part)?)).await?;
        return Ok(Exit::Ok);
    }
    if file.symlink_metadata().is_ok() {
        return Err(CommandError::Usage(format!("{} exists: name a new file, or delete it first", file.display())));
    }
    let mut saved = DurableFile::with_mode(file, 0o600).map_err(failed)?;
    let bytes = if file.extension().is_some_and(|ending| ending == "gz" || ending == "tgz") {
        let mut packer = GzEncoder::new(&mut saved, Compression::fast());
        let bytes = download(client, volume, |part| packer.write_all(part).map_err(failed)).await?;
        packer.finish().map_err(failed)?;
        bytes
    } else {
        download(client, volume, |part| saved.write_all(part).map_err(failed)).await?
    };
    saved.commit().map_err(failed)?;
    report(&format!("saved the volume of {} to {}", volume.service, file.display()), bytes, output)
}

pub(super) async fn fill(
    client: &Client,
    args: ConfirmedArgs,
    file: &Path,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let failed = |error| CommandError::Usage(format!("cannot read {}: {error}", file.display()));
    let mut tar = open(file).map_err(failed)?;
    let volume = find(client, &args.volume).await?;
    confirm(&format!("this replaces {}", describe_files(&volume)), args.yes, output)?;
    let path = begin(client, &volume, "fill").await?;
    let mut offset = 0;
    loop {
        let mut part = Vec::new();
        let bytes = tar.by_ref().take(MAX_PART_BYTES).read_to_end(&mut part).map_err(failed)? as u64;
        if bytes == 0 {
            break;
        }
        client.put_bytes(&format!("{path}?offset={offset}"), part.into(), PATIENCE).await?.ok()?;
        offset += bytes;
    }
    post(client, &path, json!({})).await?;
    report(&format!("filled the volume of {} from {}", volume.service, file.display()), offset, output)
}

async fn download(
    client: &Client,
    volume: &VolumeView,
    mut write: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<u64, CommandError> {
    let path = begin(client, volume, "save").await?;
    let mut offset = 0;
    loop {
        let part =
            client.send(Method::GET, &format!("{path}?offset={offset}"), None::<&()>, PATIENCE).await?.ok()?.body;
        if part.is_empty() {
            return Ok(offset);
        }
        write(&part)?;
        offset += part.len() as u64;
    }
}

/// Returns the path for the parts.
async fn begin(client: &Client, volume: &VolumeView, verb: &str) -> Result<String, CommandError> {
    let path = format!("{}/{verb}", path_of(volume));
    let Transfer { transfer } = post(client, &path, json!({})).await?.parse()?;
    Ok(format!("{path}/{}", encoded(&transfer)))
}

fn open(file: &Path) -> io::Result<Box<dyn Read + Send>> {
    if file.is_dir() {
        return Err(io::Error::other("it is a folder: pack it with `tar -C FOLDER -cf FILE .`"));
    }
    let plain: Box<dyn Read + Send> =
        if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
    let mut plain = BufReader::new(plain);
    Ok(match plain.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(plain)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(plain)?),
        [0xfd, b'7', b'z', ..] | [b'B', b'Z', b'h', _, b'1', b'A', ..] | [b'P', b'K', 3, 4, ..] => {
            return Err(io::Error::other("it is packed with xz, bzip2 or zip: give a tar, plain or with gzip or zstd"));
        }
        _ => Box::new(plain),
    })
}

fn report(done: &str, bytes: u64, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    output.answer(json!({"tar_bytes": bytes}).to_string().as_bytes(), || format!("{done}: {}", human_bytes(bytes)))?;
    Ok(Exit::Ok)
}
