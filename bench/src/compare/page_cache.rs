//! Measures and limits the page cache of the files in one directory, without the privileges that a cgroup needs.
//!
//! Invariant: no file is changed. Only clean pages are evicted, in a cycle over all files, so that no part of the
//! data is preferred.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

/// The unit of eviction. It is a multiple of the largest folio, which the kernel evicts only as a whole.
const CHUNK_SIZE: usize = 2 << 20;

/// A file and an offset in it.
type Position = (PathBuf, usize);

pub(super) struct PageCache {
    dir: PathBuf,
    /// The chunk that was evicted last.
    hand: Position,
}

impl PageCache {
    pub(super) fn new(dir: &Path) -> PageCache {
        PageCache { dir: dir.to_owned(), hand: Position::default() }
    }

    /// The cached bytes of all files.
    pub(super) fn size(&self) -> u64 {
        self.chunks().iter().map(|(_, size)| size).sum()
    }

    /// Evicts chunks until at most `size_max` bytes remain. A dirty page stays until a later call.
    pub(super) fn trim(&mut self, size_max: u64) {
        let mut chunks = self.chunks();
        let mut size: u64 = chunks.iter().map(|(_, size)| size).sum();
        let passed = chunks.partition_point(|(position, _)| *position <= self.hand);
        chunks.rotate_left(passed);
        for (position, cached) in chunks {
            if size <= size_max {
                break;
            }
            evict(&position);
            (size, self.hand) = (size - cached, position);
        }
    }

    /// The chunks that have cached pages, in order, with their cached bytes. Files can vanish at any time.
    fn chunks(&self) -> Vec<(Position, u64)> {
        let (mut chunks, mut dirs) = (Vec::new(), vec![self.dir.clone()]);
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let path = entry.path();
                match entry.file_type() {
                    Ok(kind) if kind.is_dir() => dirs.push(path),
                    Ok(kind) if kind.is_file() => {
                        let sizes = cached_sizes(&path).unwrap_or_default();
                        let cached = (0..).step_by(CHUNK_SIZE).zip(sizes).filter(|it| it.1 > 0);
                        chunks.extend(cached.map(|(offset, size)| ((path.clone(), offset), size)));
                    }
                    _ => {}
                }
            }
        }
        chunks.sort();
        chunks
    }
}

/// The cached bytes of each chunk of a file; `None` if the file is empty or gone.
fn cached_sizes(path: &Path) -> Option<Vec<u64>> {
    let file = File::open(path).ok()?;
    let size = usize::try_from(file.metadata().ok()?.len()).ok()?;
    // SAFETY: the call takes no memory.
    let page_size = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).ok()?;
    let mut pages = vec![0u8; size.div_ceil(page_size)];
    // SAFETY: the mapping is new, is never accessed, and is removed here. `pages` has one byte for each of its
    // pages.
    let result = unsafe {
        let (anywhere, fd) = (std::ptr::null_mut(), file.as_raw_fd());
        let start = libc::mmap(anywhere, size, libc::PROT_READ, libc::MAP_SHARED, fd, 0);
        if start == libc::MAP_FAILED {
            return None;
        }
        let result = libc::mincore(start, size, pages.as_mut_ptr());
        libc::munmap(start, size);
        result
    };
    let cached = |pages: &[u8]| pages.iter().filter(|page| *page & 1 == 1).count() * page_size;
    (result == 0)
        .then(|| pages.chunks(CHUNK_SIZE / page_size).map(|it| cached(it) as u64).collect())
}

fn evict((path, offset): &Position) {
    if let (Ok(file), Ok(offset), Ok(size)) =
        (File::open(path), (*offset).try_into(), CHUNK_SIZE.try_into())
    {
        // SAFETY: the call takes a descriptor and no memory. After a failure, the pages are counted again.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), offset, size, libc::POSIX_FADV_DONTNEED) };
    }
}

#[cfg(all(test, feature = "uring"))]
mod tests {
    use super::*;
    use crate::bare::tests::directory_on_disk;

    #[test]
    fn trimming_evicts_only_the_excess_of_its_own_directory() {
        let (dir, content) = (directory_on_disk(), vec![7; 3 * CHUNK_SIZE]);
        fs::create_dir_all(dir.path().join("own/db")).unwrap();
        for name in ["own/a", "own/db/b", "other"] {
            fs::write(dir.path().join(name), &content).unwrap();
            File::open(dir.path().join(name)).unwrap().sync_all().unwrap();
        }
        fs::write(dir.path().join("own/empty"), "").unwrap();
        let mut cache = PageCache::new(&dir.path().join("own"));
        let chunks = |cache: &PageCache| cache.size().div_ceil(CHUNK_SIZE as u64);
        assert_eq!(chunks(&cache), 6);
        cache.trim(2 * CHUNK_SIZE as u64);
        assert_eq!((chunks(&cache), chunks(&PageCache::new(dir.path()))), (2, 5));
        assert_eq!(cache.hand, (dir.path().join("own/db/b"), 0));
        assert!(fs::read(dir.path().join("own/a")).unwrap() == content);
    }
}
