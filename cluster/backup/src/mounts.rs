//! Finds out whether a directory is on its volume, or under the empty mount point of a volume that is not mounted.
//!
//! A mount point alone proves no volume: systemd binds directories onto themselves for `StateDirectory`,
//! `ReadWritePaths` and `ProtectSystem`. What counts is the file system, and the directory in it, that a mount shows.
//!
//! Invariant: a table that cannot be read counts as empty, so a host without these tables is never refused.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Component, Path, PathBuf};

/// The file systems of these directories belong to the host, and are mounted whether or not a data volume is.
const SYSTEM_DIRS: [&str; 2] = ["/", "/var"];
/// The beginnings of the types of file systems whose lookups can wait for a server.
const REMOTE_TYPES: [&str; 9] =
    ["9p", "afs", "autofs", "ceph", "cifs", "fuse", "lustre", "nfs", "smb"];
/// Links in one path, as in Linux.
const LINKS_MAX: usize = 40;

/// The file system under a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mount {
    /// A mounted volume other than the root file system.
    Volume,
    /// The root file system, or that of `/var`.
    Root,
    /// `/etc/fstab` lists a volume at this path, which is not mounted.
    Missing(PathBuf),
}

/// The file system under `dir`, which need not exist yet.
#[must_use]
pub fn mount_of(dir: &Path) -> Mount {
    let table = |path| std::fs::read(path).unwrap_or_default();
    classify(&resolved(dir), &table("/etc/fstab"), &table("/proc/self/mountinfo"))
}

/// The absolute path, without links in the part that exists.
#[doc(hidden)]
#[must_use]
pub fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |part: &Path| Some(part.canonicalize().ok()?.join(path.strip_prefix(part).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}

fn classify(dir: &Path, fstab: &[u8], mountinfo: &[u8]) -> Mount {
    let mounts: Vec<MountEntry<'_>> =
        rows(mountinfo).filter_map(|it| MountEntry::parse(&it)).collect();
    if mounts.is_empty() {
        return Mount::Root;
    }
    let actual = effective_mount(&mounts, dir);
    let listed = listed_points(fstab).filter_map(|point| without_links(point, dir, &mounts));
    let listed = listed.filter(|point| dir.starts_with(point));
    let is_of_system = |mount: &MountEntry<'_>| {
        let mut system =
            SYSTEM_DIRS.iter().filter_map(|it| effective_mount(&mounts, Path::new(it)));
        system.any(|it| it.contains(mount))
    };
    match (listed.max_by_key(|point| depth(point)), actual) {
        (Some(listed), _) if depth(&listed) > actual.map_or(1, |it| depth(&it.point)) => {
            Mount::Missing(listed)
        }
        (_, Some(mount)) if !is_of_system(mount) => Mount::Volume,
        _ => Mount::Root,
    }
}

/// Resolves the links in a path of fstab, even if their targets do not exist. `None` if the path leads into a network
/// volume that does not contain `dir`, because a lookup there could wait for ever.
fn without_links(mut path: PathBuf, dir: &Path, mounts: &[MountEntry<'_>]) -> Option<PathBuf> {
    for _ in 0..=LINKS_MAX {
        let (mut done, mut rest) = (PathBuf::new(), path.components());
        let link = loop {
            match rest.next() {
                None => return Some(done),
                Some(Component::ParentDir) => _ = done.pop(),
                Some(name) => done.push(name),
            }
            // `dir` contains no links.
            if dir.starts_with(&done) {
                continue;
            }
            if done.is_relative() || mounts.iter().any(|it| it.is_remote && it.point == done) {
                return None;
            }
            if let Ok(link) = done.read_link() {
                break link;
            }
        };
        done.pop();
        path = done.join(link).join(rest);
    }
    None
}

/// A line of `/proc/self/mountinfo`.
struct MountEntry<'a> {
    id: &'a [u8],
    parent_id: &'a [u8],
    /// The device number, and the Btrfs subvolume.
    file_system: (&'a [u8], Option<&'a [u8]>),
    /// The directory of the file system that appears at `point`.
    root: PathBuf,
    point: PathBuf,
    is_remote: bool,
}

impl<'a> MountEntry<'a> {
    fn parse(fields: &[&'a [u8]]) -> Option<MountEntry<'a>> {
        let &[id, parent_id, device, root, point, .., options] = fields else { return None };
        let subvolume = options.split(|byte| *byte == b',').find(|it| it.starts_with(b"subvolid="));
        let (root, point) = (path_of(root), path_of(point));
        let kind = fields.iter().skip_while(|it| **it != b"-").nth(1);
        let is_remote =
            kind.is_some_and(|kind| REMOTE_TYPES.iter().any(|it| kind.starts_with(it.as_bytes())));
        Some(MountEntry { id, parent_id, file_system: (device, subvolume), root, point, is_remote })
    }

    /// Whether `other` shows a directory of this mount. A container's volume can share the device of the container's
    /// root, but lies outside it.
    fn contains(&self, other: &MountEntry<'_>) -> bool {
        self.file_system == other.file_system && other.root.starts_with(&self.root)
    }

    /// Whether this mount has the directory of `other` at the same path.
    fn is_repeated_by(&self, other: &MountEntry<'_>) -> bool {
        let below = other.point.strip_prefix(&self.point);
        self.contains(other) && below.is_ok_and(|it| self.root.join(it) == other.root)
    }
}

/// The first mount that has put `dir` in its place. `None` in a `chroot`, whose own file system is not listed.
fn effective_mount<'a>(mounts: &'a [MountEntry<'a>], dir: &Path) -> Option<&'a MountEntry<'a>> {
    let above: Vec<_> = mounts.iter().filter(|it| dir.starts_with(&it.point)).collect();
    let parent_of = |mount: &MountEntry<'_>| {
        above.iter().map(|it| it.id).find(|id| *id == mount.parent_id && *id != mount.id)
    };
    // Of two mounts on one parent, the outer one hides the other.
    let child_of = |parent| {
        above.iter().copied().filter(|it| parent_of(it) == parent).min_by_key(|it| depth(&it.point))
    };
    let crossed = std::iter::successors(child_of(None), |it| child_of(Some(it.id)));
    let crossed: Vec<_> = crossed.take(above.len()).collect();
    let visible = *crossed.last()?;
    crossed.into_iter().find(|it| it.is_repeated_by(visible))
}

/// The mount points in fstab(5), except for directories that it binds onto themselves.
fn listed_points(fstab: &[u8]) -> impl Iterator<Item = PathBuf> {
    rows(fstab).filter_map(|fields| {
        let [source, point, ..] = fields[..] else { return None };
        Some(path_of(point)).filter(|point| !source.starts_with(b"#") && *point != path_of(source))
    })
}

fn rows(table: &[u8]) -> impl Iterator<Item = Vec<&[u8]>> {
    let lines = table.split(|byte| *byte == b'\n');
    lines.map(|line| line.split(u8::is_ascii_whitespace).filter(|it| !it.is_empty()).collect())
}

fn depth(path: &Path) -> usize {
    path.components().count()
}

/// Decodes octal escapes, such as `\040` for a space.
fn path_of(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    loop {
        let (byte, rest) = match field {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', rest @ ..] => {
                ((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return OsString::from_vec(bytes).into(),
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
        let mounted =
            b"1 1 8:1 / / rw shared:1 - ext4 /dev/r rw\n2 1 8:2 / /v rw - xfs /dev/a rw\n\
            3 1 8:3 / /w/inner rw - xfs /dev/d rw\n";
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

    #[test]
    fn links_in_listed_paths_are_resolved_outside_network_volumes() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().canonicalize().unwrap();
        for dir in ["var/mnt", "other/deep", "nfs"] {
            std::fs::create_dir_all(root.join(dir)).unwrap();
        }
        for (link, target) in [
            ("mnt", "var/mnt"),
            ("other/deep/up", "../../mnt"),
            ("dangling", "mnt/v"),
            ("loop", "loop"),
            ("nfs/link", "../mnt"),
        ] {
            std::os::unix::fs::symlink(target, root.join(link)).unwrap();
        }
        let mounted =
            format!("1 1 8:1 / / rw - ext4 r rw\n2 1 0:9 / {}/nfs rw - nfs4 s rw", root.display());
        let (missing, dir) = (Mount::Missing(root.join("var/mnt/v")), root.join("var/mnt/v/data"));
        for (listed, expected) in [
            ("mnt/v", &missing),
            ("other/deep/up/v/", &missing),
            ("dangling", &missing),
            ("mnt/w", &Mount::Root),
            ("loop/v", &Mount::Root),
            ("nfs/link/v", &Mount::Root),
        ] {
            let fstab = format!("/dev/a {}/{listed} ext4", root.display());
            assert_eq!(&classify(&dir, fstab.as_bytes(), mounted.as_bytes()), expected, "{listed}");
        }
    }

    /// How `/var/lib/a` is classified without and with an entry in fstab. The options of the mounts are abridged.
    fn classes(mounts: &str) -> [Mount; 2] {
        let mounts = mounts.replace("; ", "\n");
        ["/var/lib/a /var/lib/a/ none bind", "/dev/a /var/lib/a xfs"]
            .map(|fstab| classify(Path::new("/var/lib/a"), fstab.as_bytes(), mounts.as_bytes()))
    }

    #[test]
    fn binds_of_a_sandbox_are_not_volumes() {
        for (case, mounts) in [
            ("StateDirectory", "2 1 8:1 /var/lib/a /var/lib/a rw"),
            ("ReadWritePaths", "2 1 8:1 /var/lib /var/lib rw; 3 2 8:1 /var/lib/a /var/lib/a rw"),
            ("TemporaryFileSystem", "2 1 0:9 / /var/lib ro; 3 2 8:1 /var/lib/a /var/lib/a rw"),
            ("separate /var", "2 1 8:2 / /var ro; 3 2 8:2 /lib/a /var/lib/a rw"),
            ("hidden volume", "2 1 8:2 / /var/lib/a rw; 3 1 8:1 /var/lib /var/lib rw"),
        ] {
            let found = classes(&format!("{mounts}; 1 0 8:1 / / ro"));
            assert_eq!(found, [Mount::Root, Mount::Missing("/var/lib/a".into())], "{case}");
        }
        let of_empty_mount_point = "1 0 8:1 / / rw; 2 1 8:1 /mnt/disk /var/lib/a rw";
        assert_eq!(classes(of_empty_mount_point), [Mount::Root, Mount::Root]);
    }

    #[test]
    fn volumes_count_in_sandboxes_and_containers() {
        for (case, mounts) in [
            ("systemd", "1 0 8:1 / / ro; 2 1 8:2 / /var/lib/a rw; 3 2 8:2 / /var/lib/a rw"),
            ("late", "1 0 8:1 / / ro; 2 1 8:1 /var/lib/a /var/lib/a rw; 3 2 8:2 / /var/lib/a rw"),
            ("overlay", "1 0 0:50 / / rw; 2 1 8:1 /var/lib/a /var/lib/a rw"),
            ("same device", "1 0 8:1 /images/x / rw; 2 1 8:1 /volumes/y /var/lib/a rw"),
            ("chroot", "2 1 8:1 /volumes/y /var/lib/a rw"),
            ("Btrfs", "1 0 0:9 / / rw,subvolid=5; 2 1 0:9 /var/lib/a /var/lib/a rw,subvolid=256"),
        ] {
            assert_eq!(classes(mounts), [Mount::Volume, Mount::Volume], "{case}");
        }
    }
}
