//! Refuses a layer that would unpack to far more than its size, which is what its namespace is charged.
//!
//! The engine itself keeps a layer's paths and links inside the image. The headers are read here as Go reads them,
//! because an entry that only the engine sees would escape the check. The `tar` crate differs, and has no bound on names.

use std::io::{self, Read};

use tar::{EntryType, Header};

pub(super) const BLOCK: u64 = 512;
/// Go's limit for a long name, or for an entry's attributes.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;

/// Reads up to the layer's end marker.
pub(super) fn check(layer: &mut impl Read, files_left: &mut u64) -> io::Result<()> {
    let mut block = read(layer, BLOCK)?;
    if is_compressed(&block) {
        return Err(refused("is compressed"));
    }
    let (mut pax_size, mut is_extended) = (None, false);
    while block.len() as u64 == BLOCK && block.iter().any(|byte| *byte != 0) {
        *files_left = files_left.checked_sub(1).ok_or_else(|| refused("brings the image over its limit of files"))?;
        let header = Header::from_byte_slice(&block);
        let (kind, own_size) = (header.entry_type(), header.entry_size().map_err(|_| no_archive())?);
        match kind {
            EntryType::XHeader | EntryType::GNULongName | EntryType::GNULongLink => {
                if own_size > MAX_EXTENSION_BYTES {
                    return Err(refused("has a name or attributes of over 1 MiB"));
                }
                let extension = read(layer, own_size)?;
                skip(layer, own_size.wrapping_neg() % BLOCK)?;
                if kind == EntryType::XHeader {
                    pax_size = size_in(&extension)?;
                }
                is_extended = true;
            }
            _ => {
                let size = data_bytes(header, pax_size.take().unwrap_or(own_size), std::mem::take(&mut is_extended))?;
                skip(layer, size.checked_next_multiple_of(BLOCK).ok_or_else(no_archive)?)?;
            }
        }
        block = read(layer, BLOCK)?;
    }
    Ok(())
}

/// How many bytes follow a header that gives this size.
fn data_bytes(header: &Header, size: u64, is_extended: bool) -> io::Result<u64> {
    let name = header.path_bytes();
    match header.as_old().linkflag {
        [b'0'] => Ok(size),
        // Links, devices, folders and pipes.
        [b'1'..=b'6'] => Ok(0),
        // In the oldest format, only the name tells a file from a folder.
        [0] if size == 0 || !is_extended && name.last().is_some_and(|last| *last != b'/') => Ok(size),
        [b'g'] if !is_extended => Ok(size),
        [b'S'] => Err(sparse()),
        _ => Err(no_archive()),
    }
}

/// The size that PAX records give. Each is `LENGTH key=value\n`.
fn size_in(mut records: &[u8]) -> io::Result<Option<u64>> {
    let number = |digits: &[u8]| String::from_utf8_lossy(digits).parse::<usize>().map_err(|_| no_archive());
    let mut size = None;
    while let Some(space) = records.iter().position(|byte| *byte == b' ') {
        let length = number(&records[..space])?;
        let record = records.get(space + 1..length).ok_or_else(no_archive)?;
        if record.starts_with(b"GNU.sparse.") {
            return Err(sparse());
        }
        if let Some(digits) = record.strip_prefix(b"size=") {
            size = Some(number(digits.trim_ascii_end())? as u64);
        }
        records = &records[length..];
    }
    Ok(size)
}

/// Engines go by these first bytes of gzip, bzip2, xz and zstd.
fn is_compressed(start: &[u8]) -> bool {
    let marks: [&[u8]; 4] = [b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd"];
    marks.iter().any(|mark| start.starts_with(mark)) || matches!(start, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..])
}

fn read(from: &mut impl Read, most: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(BLOCK as usize);
    from.take(most).read_to_end(&mut bytes).map(|_| bytes)
}

fn skip(from: &mut impl Read, bytes: u64) -> io::Result<()> {
    io::copy(&mut from.take(bytes), &mut io::sink()).map(drop)
}

fn sparse() -> io::Error {
    refused("has a sparse file")
}

fn no_archive() -> io::Error {
    refused("is no tar archive")
}

fn refused(why: &str) -> io::Error {
    io::Error::other(format!("a layer {why}: build it anew, or let the nodes pull it with `--no-upload`"))
}
