//! The extended attributes in which programs keep data of their own. Others, such as SELinux labels, belong to the host.

use std::io;
use std::path::Path;

use embermesh_proto::v1::FileAttribute;
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr};
use rustix::io::Errno;

const PREFIX: &[u8] = b"user.";
/// The kernel's limit for a value, and for all names.
const MAX_BYTES: usize = 64 << 10;

pub(super) fn read(path: &Path) -> io::Result<Vec<FileAttribute>> {
    if matches!(llistxattr(path, &mut [0_u8; 1]), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Vec::new());
    }
    let mut buffer = vec![0; MAX_BYTES];
    let length = llistxattr(path, &mut buffer[..])?;
    let mut names =
        Vec::from_iter(buffer[..length].split(|byte| *byte == 0).filter(|it| it.starts_with(PREFIX)).map(Vec::from));
    names.sort();
    let mut attributes = Vec::new();
    for name in names {
        match lgetxattr(path, &name[..], &mut buffer[..]) {
            Err(Errno::NODATA) => {}
            length => attributes.push(FileAttribute { name, value: buffer[..length?].to_vec() }),
        }
    }
    Ok(attributes)
}

pub(super) fn write(path: &Path, wanted: &[FileAttribute]) -> io::Result<()> {
    for old in read(path)? {
        lremovexattr(path, old.name)?;
    }
    for FileAttribute { name, value } in wanted.iter().filter(|it| it.name.starts_with(PREFIX)) {
        let unfit = |error| io::Error::other(format!("this disk does not take its extended attributes: {error}"));
        lsetxattr(path, &name[..], value, XattrFlags::empty()).map_err(unfit)?;
    }
    Ok(())
}
