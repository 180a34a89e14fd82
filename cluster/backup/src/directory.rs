//! The objects of a backup target that is a directory. All calls block.
//!
//! Invariant: a file is written as `NAME#1`, synced and then renamed, so it appears whole or not at all. New files
//! and directories are accessible to their owner only. Nothing is deleted through a symbolic link.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};

use annulus_engine::identity;

use crate::volume::is_of_volume;

/// Most bytes of a target that are read into memory at once. A larger document is not one of a backup.
pub(super) const READ_SIZE_CEILING: usize = 1 << 30;

/// How often a file's directory is created again if a concurrent deletion removes it.
const CREATE_ATTEMPTS_MAX: u32 = 8;

/// The root of a target. It is created with the first file.
#[derive(Clone, Debug)]
pub(super) struct Directory(pub(super) PathBuf);

/// What [`Directory::delete`] did.
pub(super) enum Deletion {
    /// The file does not exist any more.
    Done,
    /// The file stays, because its path leads through this symbolic link.
    BehindLink(PathBuf),
}

impl Directory {
    /// The file of an object. Paths come from documents in the target and must not lead out of it.
    fn resolve(&self, path: &str) -> io::Result<PathBuf> {
        match path.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            true => Err(io::Error::new(ErrorKind::InvalidInput, "invalid object name")),
            false => Ok(self.0.join(path)),
        }
    }

    /// The sizes and times of those files that exist. No program can set the time of the last change.
    pub(super) fn stamps(&self, paths: BTreeSet<String>) -> io::Result<BTreeMap<String, String>> {
        let mut stamps = BTreeMap::new();
        for path in paths {
            let file = match fs::metadata(self.resolve(&path)?) {
                Err(error) if is_absent(&error) => continue,
                file => file?,
            };
            let times = [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()];
            stamps.insert(path, format!("{} {times:?}", file.len()));
        }
        Ok(stamps)
    }

    /// The paths of the files below `dir`. Linked and inaccessible subdirectories belong to others and are skipped.
    pub(super) fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let (mut found, mut left) = (Vec::new(), vec![dir.to_owned()]);
        while let Some(next) = left.pop() {
            let entries = match fs::read_dir(self.resolve(&next)?) {
                Err(error) if is_absent(&error) => continue,
                Err(error) if error.kind() == ErrorKind::PermissionDenied && next != dir => {
                    continue;
                }
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                let Ok(name) = entry.file_name().into_string() else { continue };
                let kind = match entry.file_type() {
                    Err(error) if is_absent(&error) => continue,
                    kind => kind?,
                };
                if kind.is_dir() {
                    left.push(format!("{next}/{name}"));
                } else if !is_staged(&name) && (kind.is_file() || entry.path().is_file()) {
                    found.push(format!("{next}/{name}"));
                }
            }
        }
        Ok(found)
    }

    /// The names in the root, except those that file systems create themselves.
    pub(super) fn root_names(&self) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !is_of_volume(&name, entry.path().is_dir()) {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Whether the root is the data directory of a node.
    pub(super) fn is_data_directory(&self) -> bool {
        is_data_directory(&self.0)
    }

    /// The data directory that contains the root, if any.
    pub(super) fn enclosing_data_directory(&self) -> Option<PathBuf> {
        let root = std::path::absolute(&self.0).ok()?;
        let existing = root.ancestors().find_map(|dir| dir.canonicalize().ok())?;
        existing.ancestors().find(|dir| is_data_directory(dir)).map(Path::to_owned)
    }

    /// The bytes of a file in a range, and the size of the file; `None` if it does not exist.
    pub(super) fn read(&self, path: &str, range: Range<u64>) -> io::Result<Option<(Vec<u8>, u64)>> {
        let file = match File::open(self.resolve(path)?) {
            Err(error) if is_absent(&error) => return Ok(None),
            file => file?,
        };
        let size = file.metadata()?.len();
        let count = range.end.min(size).saturating_sub(range.start);
        annulus_net::bounded::check(count, READ_SIZE_CEILING)?;
        let mut bytes = vec![0; usize::try_from(count).expect("64-bit host")];
        file.read_exact_at(&mut bytes, range.start)?;
        Ok(Some((bytes, size)))
    }

    /// Begins a file.
    pub(super) fn stage(&self, path: &str) -> io::Result<StagedFile> {
        let destination = self.resolve(path)?;
        let (mut number, mut attempts) = (1, 0);
        loop {
            let staged = self.resolve(&format!("{path}#{number}"))?;
            match File::options().write(true).create_new(true).mode(0o600).open(&staged) {
                Ok(file) => {
                    inherit_owner(&staged, &destination);
                    return Ok(StagedFile { file, staged: Some(staged), destination });
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                Err(error)
                    if error.kind() == ErrorKind::NotFound && attempts < CREATE_ATTEMPTS_MAX =>
                {
                    attempts += 1;
                    self.create_private(parent_of(&destination))?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn create_private(&self, dir: &Path) -> io::Result<()> {
        let above = parent_of(dir);
        if dir == self.0 {
            fs::create_dir_all(above)?;
        } else if !above.exists() {
            self.create_private(above)?;
        }
        match DirBuilder::new().mode(0o700).create(dir) {
            // A concurrent call has created this directory, or has removed the one above.
            Err(error)
                if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) =>
            {
                return Ok(());
            }
            created => created?,
        }
        inherit_owner(dir, dir);
        match sync(above) {
            // A process may be allowed to create names in a directory, and not to read it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        }
    }

    /// The first symbolic link on the way from the root to `path`, both excluded.
    fn link_above(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        for dir in path.ancestors().skip(1).take_while(|dir| *dir != self.0) {
            match fs::symlink_metadata(dir) {
                Ok(metadata) if metadata.is_symlink() => return Ok(Some(dir.to_owned())),
                Err(error) if !is_absent(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Deletes a file, and the directories that this leaves empty below the top level.
    pub(super) fn delete(&self, path: &str) -> io::Result<Deletion> {
        let file = self.resolve(path)?;
        if let Some(link) = self.link_above(&file)? {
            return Ok(Deletion::BehindLink(link));
        }
        match fs::remove_file(&file) {
            Err(error) if !is_absent(&error) => return Err(error),
            _ => {}
        }
        for dir in file.ancestors().skip(1).take(path.matches('/').count().saturating_sub(1)) {
            if fs::remove_dir(dir).is_err_and(|error| !is_absent(&error)) {
                break;
            }
        }
        Ok(Deletion::Done)
    }

    /// Deletes the staged files that crashed processes have left for this object.
    pub(super) fn delete_staged(&self, path: &str) -> io::Result<()> {
        let mut staged = Vec::new();
        for number in 1.. {
            let name = format!("{path}#{number}");
            if fs::symlink_metadata(self.resolve(&name)?).is_err() {
                break;
            }
            staged.push(name);
        }
        // The last one first, so that an interruption leaves no gap in the numbers.
        staged.iter().rev().try_for_each(|name| self.delete(name).map(drop))
    }

    /// Makes the deletions in a directory durable.
    pub(super) fn sync(&self, dir: &str) -> io::Result<()> {
        sync(&self.resolve(dir)?)
    }

    /// Removes the access of other users to a directory.
    pub(super) fn make_private(&self, dir: &str) -> io::Result<()> {
        let dir = self.resolve(dir)?;
        if self.link_above(&dir)?.is_some() || !fs::symlink_metadata(&dir)?.is_dir() {
            return Ok(());
        }
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))
    }
}

/// A file that is being written. Dropping it removes it.
#[derive(Debug)]
pub(super) struct StagedFile {
    file: File,
    /// `None` after the rename.
    staged: Option<PathBuf>,
    destination: PathBuf,
}

impl StagedFile {
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)
    }

    /// Makes the file appear, in place of an existing one.
    pub(super) fn publish(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(self.staged.as_ref().expect("not renamed yet"), &self.destination)?;
        self.staged = None;
        sync(parent_of(&self.destination))
    }

    /// Makes the file appear unless one of its name exists. Returns whether it did.
    pub(super) fn publish_new(self) -> io::Result<bool> {
        self.file.sync_all()?;
        match fs::hard_link(self.staged.as_ref().expect("not renamed yet"), &self.destination) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            linked => linked.and_then(|()| sync(parent_of(&self.destination))).map(|()| true),
        }
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if let Some(staged) = &self.staged {
            // Retention removes it if this fails.
            let _ = fs::remove_file(staged);
        }
    }
}

/// Gives what the superuser has created to the owner of `destination`, or else of its directory. Otherwise one
/// `sudo annulus backup` would lock the nodes out of their target.
fn inherit_owner(created: &Path, destination: &Path) {
    if !fs::symlink_metadata(created).is_ok_and(|own| own.uid() == 0) {
        return;
    }
    let models = [fs::symlink_metadata(destination), fs::metadata(parent_of(destination))];
    if let Some(model) = models.into_iter().flatten().find(|model| model.uid() != 0) {
        // Some file systems have no owners.
        let _ = std::os::unix::fs::lchown(created, Some(model.uid()), Some(model.gid()));
    }
}

fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn is_staged(name: &str) -> bool {
    name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u32>().is_ok())
}

/// A drive of a node can contain any of its shards.
fn is_data_directory(dir: &Path) -> bool {
    let is_shard = |path: PathBuf| path.join(identity::FILE_NAME).exists();
    let entries = || fs::read_dir(dir).into_iter().flatten().flatten();
    is_shard(dir.join("shard-000"))
        || entries()
            .any(|it| it.file_name().to_string_lossy().starts_with("shard-") && is_shard(it.path()))
}
