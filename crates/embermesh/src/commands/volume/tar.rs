//! `volume save|fill`.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read, Write as _};
use std::path::Path;

use embermesh_host::data_dir::DurableFile;
use embermesh_store::volumes::{Packs, TarWriter};
use embermesh_types::stack::Stack;
use embermesh_types::volume::{MAX_PART_BYTES, State, Volume, VolumeView};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use hyper::{Method, StatusCode};
use serde_json::json;

use super::{PATIENCE, begin, begin_with, confirm, describe_files, find, path_of, pieces, post, service_of, snapshots};

use crate::commands::cli::volume::{ConfirmedArgs, VolumeArgs};
use crate::commands::client::Client;
use crate::commands::compose::Project;
use crate::commands::output::{Output, human_bytes, stdio};
use crate::commands::{CommandError, Exit};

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
        download(client, volume, &std::env::temp_dir(), |part| Ok(output.bytes(part)?)).await?;
        return Ok(Exit::Ok);
    }
    if file.symlink_metadata().is_ok() {
        return Err(CommandError::Usage(format!("{} exists: name a new file, or delete it first", file.display())));
    }
    let beside = &file.with_file_name(".");
    let mut saved = DurableFile::with_mode(file, 0o600).map_err(failed)?;
    let bytes = if file.extension().is_some_and(|ending| ending == "gz" || ending == "tgz") {
        let mut packer = GzEncoder::new(&mut saved, Compression::fast());
        let bytes = download(client, volume, beside, |part| packer.write_all(part).map_err(failed)).await?;
        packer.finish().map_err(failed)?;
        bytes
    } else {
        download(client, volume, beside, |part| saved.write_all(part).map_err(failed)).await?
    };
    saved.commit().map_err(failed)?;
    report(&format!("saved the volume of {} to {}", volume.service, file.display()), bytes, output)
}

pub(super) async fn fill(
    client: &Client,
    args: ConfirmedArgs,
    (file, project): (&Path, Option<Project>),
    force: bool,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let failed = |error| CommandError::Usage(format!("cannot read {}: {error}", file.display()));
    let mut tar = open(file).map_err(failed)?;
    let volume = match find(client, &args.volume).await {
        Ok(volume) => volume,
        Err(error) => lost_volume(client, &args.volume).await.ok_or(error)?,
    };
    let warning = match volume.state {
        State::Away => format!(
            "no live node has the files of {}, so its volume begins anew. If {} returns with them, they are set aside",
            volume.service, volume.place.node
        ),
        _ => format!("this replaces {}", describe_files(&volume)),
    };
    // Otherwise the node says that the copy is to be recovered.
    if let Some(project) = project {
        tar = Box::new(Box::pin(read_project(client, &volume, &project, (&warning, args.yes), output)).await?);
    } else if volume.state != State::Away || volume.copy.is_none() {
        confirm(&warning, args.yes, output)?;
    }
    let path = begin_with(client, &path_of(&volume), "fill", if force { "?force=true" } else { "" }).await?;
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
    let fill = async { post(client, &path, json!({})).await.map(drop) };
    snapshots::with_undo(client, Some(&volume).filter(|it| it.state == State::Present), fill, output).await?;
    report(&format!("filled the volume of {} from {}", volume.service, file.display()), offset, output)
}

/// The data of the Compose project, for the places that the deployed stack mounts. The user is asked before it is stopped.
async fn read_project(
    client: &Client,
    volume: &VolumeView,
    project: &Project,
    (warning, yes): (&str, bool),
    output: &mut Output<'_>,
) -> Result<File, CommandError> {
    let mut service = service_of(client, &volume.namespace, &volume.service).await?;
    let stack: Stack = serde_json::from_value(service["exec"]["service"]["stack"].take())
        .map_err(|_| CommandError::Usage(format!("{} is no stack: deploy the Compose file first", volume.service)))?;
    let data = project.find_data(&stack).await?;
    confirm(&format!("{warning}. First it stops {}, which keep their data", data.containers.join(", ")), yes, output)?;
    output.remark("note: stopping the Compose project; `docker compose start` runs it again");
    project.stop_and_read(data).await
}

/// That which the service names, though no live node has a folder of it.
async fn lost_volume(client: &Client, VolumeArgs { name, place }: &VolumeArgs) -> Option<VolumeView> {
    let mut service = service_of(client, &place.namespace, name).await.ok()?;
    let Volume { place: named, size_mb, paths, .. } =
        serde_json::from_value(service["exec"]["service"]["volume"].take()).ok()?;
    Some(VolumeView {
        place: named?,
        namespace: place.namespace.clone(),
        service: name.clone(),
        paths,
        state: State::Away,
        used_mb: None,
        size_mb: Some(size_mb),
        snapshots_mb: None,
        copy: None,
        problem: None,
    })
}

/// If the node has no room for the files, they wait in a temporary folder in `spare`.
async fn download(
    client: &Client,
    volume: &VolumeView,
    spare: &Path,
    mut write: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<u64, CommandError> {
    let path = match begin(client, &path_of(volume), "save").await {
        Err(CommandError::Client(refusal)) if refusal.status() == Some(StatusCode::CONFLICT) => {
            return Box::pin(download_pieces(client, volume, spare, write)).await;
        }
        begun => begun?,
    };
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

async fn download_pieces(
    client: &Client,
    volume: &VolumeView,
    spare: &Path,
    mut write: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<u64, CommandError> {
    let failed =
        |error| CommandError::Input(format!("cannot use {} for the files on their way: {error}", spare.display()));
    let folder = tempfile::Builder::new().prefix(".embermesh-save-").tempdir_in(spare).map_err(failed)?;
    let mut packs = Packs::open(folder.path(), None).map_err(failed)?;
    let listing = pieces::pull(client, &path_of(volume), &mut packs, &HashSet::new()).await?;
    packs.flush().map_err(failed)?;
    let mut writer = TarWriter::new(volume.paths.clone(), listing);
    let mut bytes = 0;
    loop {
        let part = writer.next_part(|hash| packs.read(hash)).map_err(failed)?;
        if part.is_empty() {
            return Ok(bytes);
        }
        write(&part)?;
        bytes += part.len() as u64;
    }
}

fn open(file: &Path) -> io::Result<Box<dyn Read + Send>> {
    if file.is_dir() {
        return Err(io::Error::other("it is a folder: pack it with `tar -C FOLDER -cf FILE .`"));
    }
    let plain: Box<dyn Read + Send> =
        if file == Path::new("-") { Box::new(stdio::stdin()) } else { Box::new(File::open(file)?) };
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
