//! Recognizes the files that a volume contains by itself, so that a mount point with only these counts as empty.

/// Names that file systems and their tools create in the root of a volume, and whether each is a directory.
const VOLUME_ROOT_NAMES: [(&str, bool); 29] = [
    ("lost+found", true),
    // Snapshots of NetApp, Isilon, ZFS, Btrfs tools, GPFS, CephFS, Synology and QNAP.
    (".snapshot", true),
    (".snapshots", true),
    ("~snapshot", true),
    (".zfs", true),
    (".snap", true),
    ("#snapshot", true),
    ("@Recently-Snapshot", true),
    // Quota tables and journals that are files.
    ("aquota.user", false),
    ("aquota.group", false),
    ("aquota.project", false),
    ("quota.user", false),
    ("quota.group", false),
    (".journal", false),
    (".sujournal", false),
    // Keys of encrypted directories.
    (".fscrypt", true),
    // Left by desktops, Windows, macOS and storage appliances on volumes that they have mounted.
    (".Trash", true),
    (".Trashes", true),
    ("$RECYCLE.BIN", true),
    ("#recycle", true),
    ("@Recycle", true),
    ("@eaDir", true),
    ("System Volume Information", true),
    (".Spotlight-V100", true),
    (".fseventsd", true),
    (".TemporaryItems", true),
    (".DocumentRevisions-V100", true),
    (".glusterfs", true),
    (".DS_Store", false),
];
/// The same by prefix: trash of a user, and files that were removed while open.
const VOLUME_ROOT_PREFIXES: [(&str, bool); 3] =
    [(".Trash-", true), (".nfs", false), (".fuse_hidden", false)];

/// Whether a file system or its tools have created this, so that it is no user data.
pub fn is_of_volume(name: &str, is_dir: bool) -> bool {
    let numbered = |rest: &str| !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_hexdigit());
    VOLUME_ROOT_NAMES.contains(&(name, is_dir))
        || VOLUME_ROOT_PREFIXES
            .iter()
            .any(|(begin, dir)| *dir == is_dir && name.strip_prefix(begin).is_some_and(numbered))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_system_files_do_not_count_as_data() {
        for (name, is_dir) in [
            ("lost+found", true),
            (".snapshot", true),
            (".Trash-0", true),
            (".Trash-1000", true),
            ("System Volume Information", true),
            ("aquota.user", false),
            (".nfs000000000a1b2c3d00000001", false),
        ] {
            assert!(is_of_volume(name, is_dir), "{name}");
            // A file with the name of such a directory is user data.
            assert!(!is_of_volume(name, !is_dir), "{name}");
        }
        for name in
            ["data", ".Trash-", ".Trash-old", ".nfs-exports", "lost+found2", "PG_VERSION", ".git"]
        {
            assert!(!is_of_volume(name, true) && !is_of_volume(name, false), "{name}");
        }
    }
}
