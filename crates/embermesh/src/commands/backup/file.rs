//! The backup format has one JSON value per line: a header, the entities in dependency order, and a trailer with their
//! count. Only one entity is in memory at a time.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek as _, Write};

use embermesh_types::json::Json;
use embermesh_types::mesh_api::EntityRef;
use embermesh_types::text;
use serde::{Deserialize, Serialize};

pub(super) const FORMAT: u32 = 1;

/// An action or a package in the API's JSON format.
pub(super) type Body = BTreeMap<String, Json>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Line {
    EmbermeshBackup { format: u32 },
    Entity { id: EntityRef, body: Body },
    End { entities: usize },
}

impl Line {
    pub(super) fn write(&self, to: &mut impl Write) -> io::Result<()> {
        serde_json::to_writer(&mut *to, self)?;
        to.write_all(b"\n")
    }
}

/// A backup that has been checked for completeness.
pub(super) struct Backup(File);

impl Backup {
    /// Works on a private copy in UTF-8, since the source may be a pipe.
    pub(super) fn check(source: impl Read) -> io::Result<Self> {
        let (mut source, mut copy) = (BufReader::new(source), tempfile::tempfile()?);
        if source.fill_buf()?.starts_with(b"{\"") {
            io::copy(&mut source, &mut copy)?;
        } else {
            let mut bytes = Vec::new();
            source.read_to_end(&mut bytes)?;
            copy.write_all(text::decode(bytes).map_err(io::Error::other)?.as_bytes())?;
        }
        let backup = Self(copy);
        backup.check_lines()?;
        Ok(backup)
    }

    pub(super) fn lines(&self) -> io::Result<impl Iterator<Item = serde_json::Result<Line>>> {
        (&self.0).rewind()?;
        Ok(serde_json::Deserializer::from_reader(BufReader::new(&self.0)).into_iter())
    }

    fn check_lines(&self) -> io::Result<()> {
        let refuse = |why: &str| Err(io::Error::other(why));
        let mut lines = self.lines()?;
        match lines.next() {
            Some(Ok(Line::EmbermeshBackup { format: FORMAT })) => {}
            Some(Ok(Line::EmbermeshBackup { format })) => {
                return refuse(&format!("it has format {format}, and this version reads format {FORMAT}"));
            }
            _ => return refuse("it does not begin like a backup"),
        }
        let mut found = 0;
        loop {
            match lines.next() {
                Some(Ok(Line::Entity { .. })) => found += 1,
                Some(Ok(Line::End { entities })) if entities != found => {
                    return refuse(&format!("it has {found} entities, and its last line says {entities}"));
                }
                Some(Ok(Line::End { .. })) if lines.next().is_none() => return Ok(()),
                Some(Ok(_)) => return refuse("it holds more than one backup"),
                Some(Err(error)) if !error.is_eof() => return Err(error.into()),
                _ => return refuse(&format!("it is cut short after {found} entities")),
            }
        }
    }
}
