//! Finds out whether a directory is on its volume, or under the empty mount point of a volume that is not mounted.
//!
//! Invariant: a table that cannot be read counts as empty, so a host without these tables is never refused.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// The file system under a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mount {
    /// A mounted volume other than the root file system.
    Volume,
    /// The root file system.
    Root,
    /// `/etc/fstab` lists a volume at this path, which is not mounted.
    Missing(PathBuf),
}

/// The file system under `dir`, which need not exist yet.
#[must_use]
pub fn mount_of(dir: &Path) -> Mount {
    let table = |path| std::fs::read(path).unwrap_or_default();
    classify(&resolved(dir), &table("/etc/fstab"), &table("/proc/self/mounts"))
}

/// The absolute path, without links in the part that exists.
#[doc(hidden)]
#[must_use]
pub fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |part: &Path| Some(part.canonicalize().ok()?.join(path.strip_prefix(part).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}

fn classify(dir: &Path, fstab: &[u8], mounted: &[u8]) -> Mount {
    let depth = |point: &PathBuf| point.components().count();
    let is_above = |point: &PathBuf| dir.starts_with(point) && depth(point) > 1;
    let actual = mount_points(mounted).filter(is_above).max_by_key(depth);
    // Only the links of the last component matter in practice, and resolving other paths could wait for a network volume.
    let without_link = |point: PathBuf| if point.is_symlink() { resolved(&point) } else { point };
    let listed = mount_points(fstab).map(without_link).filter(is_above).max_by_key(depth);
    match (listed, actual) {
        _ if mounted.is_empty() => Mount::Root,
        (Some(listed), actual) if depth(&listed) > actual.as_ref().map_or(0, depth) => {
            Mount::Missing(listed)
        }
        (_, Some(_)) => Mount::Volume,
        (_, None) => Mount::Root,
    }
}

/// The second field of each line in the format of fstab(5).
fn mount_points(table: &[u8]) -> impl Iterator<Item = PathBuf> {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        fields.next().filter(|source| !source.starts_with(b"#"))?;
        Some(PathBuf::from(OsString::from_vec(unescaped(fields.next()?))))
    })
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescaped(mut field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    loop {
        let (byte, rest) = match field {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', rest @ ..] => {
                ((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return bytes,
        };
        bytes.push(byte);
        field = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_under_a_listed_volume_requires_its_mount() {
        let fstab = b"# /dev/old /v/old ext4\nUUID=1 / ext4 defaults\n/dev/a\t/v/ xfs\n  /dev/b /v/my\\040data xfs\n\
            /dev/c /w ext4\n/swap none swap\n\n";
        let mounted = b"/dev/r / ext4 rw 0 0\n/dev/a /v xfs rw 0 0\n/dev/d /w/inner xfs rw 0 0\n";
        for (dir, expected) in [
            ("/v/old/data", Mount::Volume),
            ("/v/my data", Mount::Missing("/v/my data".into())),
            ("/v/my data/node", Mount::Missing("/v/my data".into())),
            ("/v/my data 2", Mount::Volume),
            ("/w/node", Mount::Missing("/w".into())),
            ("/w/inner/node", Mount::Volume),
            ("/vault", Mount::Root),
        ] {
            assert_eq!(classify(Path::new(dir), fstab, mounted), expected, "{dir}");
        }
        assert_eq!(classify(Path::new("/w/node"), fstab, b""), Mount::Root);
    }
}
