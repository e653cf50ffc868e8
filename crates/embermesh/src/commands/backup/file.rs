//! The backup format has one JSON value per line: a header, the entities in dependency order with their bundles, and a
//! trailer with the count of entities. Only one line is in memory at a time.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, Write};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use embermesh_types::bundle::{Manifest, Piece};
use embermesh_types::json::Json;
use embermesh_types::mesh_api::EntityRef;
use encoding_rs::{UTF_8, UTF_16BE, UTF_16LE};
use serde::{Deserialize, Serialize};

use super::bundles;
use crate::commands::bundle::{Bundle, piece_of, read_range};
use crate::commands::output::stdio;

pub(super) const FORMAT: u32 = 1;

/// An action or a package in the API's JSON format.
pub(super) type Body = BTreeMap<String, Json>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Line {
    EmbermeshBackup {
        format: u32,
    },
    /// In base64.
    Piece(String),
    Bundle {
        hash: String,
        manifest: Manifest,
    },
    Entity {
        id: EntityRef,
        body: Body,
    },
    End {
        entities: usize,
    },
}

impl Line {
    pub(super) fn write(&self, to: &mut impl Write) -> io::Result<()> {
        serde_json::to_writer(&mut *to, self)?;
        to.write_all(b"\n")
    }

    /// Also returns where it stands.
    fn next(from: &mut BufReader<File>) -> io::Result<Option<(Self, Range<u64>)>> {
        let (start, mut line) = (from.stream_position()?, Vec::new());
        while line.trim_ascii().is_empty() {
            if from.read_until(b'\n', &mut line)? == 0 {
                return Ok(None);
            }
        }
        // A tool may have laid the values out otherwise. Reading them from the stream is much slower.
        let value = serde_json::from_slice(&line).or_else(|_| {
            from.seek(io::SeekFrom::Start(start))?;
            io::Result::Ok(Self::deserialize(&mut serde_json::Deserializer::from_reader(&mut *from))?)
        })?;
        Ok(Some((value, start..from.stream_position()?)))
    }
}

/// A backup that has been checked for completeness, with the places of its lines.
pub(super) struct Backup {
    file: File,
    entities: Vec<Range<u64>>,
    bundles: HashMap<String, Range<u64>>,
    pieces: HashMap<Piece, Range<u64>>,
}

impl Backup {
    /// A pipe, or a file in another encoding, is first copied into a private file in UTF-8.
    pub(super) fn check(mut file: File) -> io::Result<Arc<Self>> {
        if !read_range(&file, 0..2).is_ok_and(|start| start == b"{\"") {
            file = copy_as_utf8(file)?;
        }
        file.rewind()?;
        let mut backup = Self { file, entities: Vec::new(), bundles: HashMap::new(), pieces: HashMap::new() };
        backup.check_lines()?;
        Ok(Arc::new(backup))
    }

    pub(super) fn check_stdin() -> io::Result<Arc<Self>> {
        let file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        Self::check(if file.metadata()?.is_file() { file } else { copy_as_utf8(stdio::stdin())? })
    }

    pub(super) fn entities(&self) -> impl Iterator<Item = io::Result<(EntityRef, Body)>> {
        self.entities.iter().map(|place| match self.line(Some(place))? {
            Line::Entity { id, body } => Ok((id, body)),
            _ => Err(changed()),
        })
    }

    pub(super) fn bundles_of(self: &Arc<Self>, body: &Body) -> io::Result<Vec<Bundle>> {
        let bundles = bundles::named_by(body).into_iter().map(|hash| {
            let Line::Bundle { manifest, .. } = self.line(self.bundles.get(&hash))? else { return Err(changed()) };
            let backup = self.clone();
            Ok(Bundle::new(manifest, move |piece| backup.piece(piece)))
        });
        bundles.collect()
    }

    fn piece(&self, piece: &Piece) -> io::Result<Vec<u8>> {
        let Line::Piece(data) = self.line(self.pieces.get(piece))? else { return Err(changed()) };
        BASE64_STANDARD.decode(data).map_err(|_| changed())
    }

    fn line(&self, place: Option<&Range<u64>>) -> io::Result<Line> {
        serde_json::from_slice(&read_range(&self.file, place.ok_or_else(changed)?.clone())?).map_err(|_| changed())
    }

    fn check_lines(&mut self) -> io::Result<()> {
        let refuse = |why: &str| Err(io::Error::other(why));
        let mut lines = BufReader::new(self.file.try_clone()?);
        match Line::next(&mut lines) {
            Ok(Some((Line::EmbermeshBackup { format: FORMAT }, _))) => {}
            Ok(Some((Line::EmbermeshBackup { format }, _))) => {
                return refuse(&format!("it has format {format}, and this version reads format {FORMAT}"));
            }
            _ => return refuse("it does not begin like a backup"),
        }
        loop {
            let found = self.entities.len();
            let (line, place) = match Line::next(&mut lines) {
                Ok(Some(line)) => line,
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                    return refuse(&format!("what follows its first {found} entities is damaged ({error})"));
                }
                _ => return refuse(&format!("it is cut short after {found} entities")),
            };
            match line {
                // A damaged piece has another hash, so its bundle lacks it.
                Line::Piece(data) => {
                    self.pieces.extend(BASE64_STANDARD.decode(data).map(|bytes| (piece_of(&bytes), place)))
                }
                Line::Bundle { hash, manifest } => {
                    self.bundles.extend(
                        manifest.pieces().all(|piece| self.pieces.contains_key(piece)).then_some((hash, place)),
                    );
                }
                Line::Entity { id, body }
                    if !bundles::named_by(&body).iter().all(|it| self.bundles.contains_key(it)) =>
                {
                    return refuse(&format!("the code or image of {id} is damaged or missing in it"));
                }
                Line::Entity { .. } => self.entities.push(place),
                Line::End { entities } if entities != found => {
                    return refuse(&format!("it has {found} entities, and its last line says {entities}"));
                }
                Line::End { .. } if matches!(Line::next(&mut lines), Ok(None)) => return Ok(()),
                Line::End { .. } | Line::EmbermeshBackup { .. } => return refuse("it holds more than one backup"),
            }
        }
    }
}

fn changed() -> io::Error {
    io::Error::other("the backup has changed during the import")
}

fn copy_as_utf8(source: impl Read) -> io::Result<File> {
    let (mut source, mut copy) = (BufReader::new(source), tempfile::tempfile()?);
    // The decoder goes by the byte-order mark if there is one.
    let mut decoder = match source.fill_buf()? {
        [_, 0, ..] => UTF_16LE.new_decoder(),
        [0, ..] => UTF_16BE.new_decoder(),
        _ => UTF_8.new_decoder(),
    };
    let mut text = vec![0; source.capacity()];
    loop {
        let bytes = source.fill_buf()?;
        let is_last = bytes.is_empty();
        let (_, read, written, is_damaged) = decoder.decode_to_utf8(bytes, &mut text, is_last);
        if is_damaged {
            return Err(io::Error::other("it is no text in UTF-8 or UTF-16"));
        }
        copy.write_all(&text[..written])?;
        source.consume(read);
        if is_last {
            return Ok(copy);
        }
    }
}
