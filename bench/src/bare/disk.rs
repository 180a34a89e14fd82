//! The raw read and the raw durable write: 4 KiB of direct I/O on a ring with a registered file and buffer.
//! Without io_uring, each operation in flight has a thread that makes blocking calls.
//!
//! Invariant: the file is new, and its name is removed before anything is written. So an existing file is never
//! changed, and the kernel frees the space however the program ends.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use annulus_engine::io_backend::IoBackend;
use annulus_engine::model::rng::Rng;
use hdrhistogram::Histogram;
use io_uring::opcode;
use io_uring::types::Fixed;

use super::ring::{self, PAGE_SIZE};
use super::{Sample, with_core_wait};
use crate::clock::now;
use crate::report::{histogram, latency};

const MIB: u64 = 1 << 20;
const BLOCK_SIZE: u32 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Reads of random blocks.
    Read,
    /// Overwrites of consecutive blocks with `RWF_DSYNC`, like appends to a recycled log segment.
    DurableWrite,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the directory is in memory (tmpfs); choose one on the disk to measure")]
    InMemory,
    #[error("the file system does not support direct I/O: {0}")]
    NoDirectIo(io::Error),
    #[error("the file would take more than half of the {0} MiB that are free; lower --file-mb")]
    NoSpace(u64),
}

/// A file without a name, completely written with random bytes.
#[derive(Debug)]
pub(super) struct TestFile {
    file: File,
    blocks: u64,
}

impl TestFile {
    pub(super) fn create(dir: &Path, size_mib: u32) -> Result<TestFile, FileError> {
        let path = dir.join(format!("annulus-bench-limits-{}", std::process::id()));
        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        fs::remove_file(&path)?;
        check_file_system(&file, size_mib.into())?;
        // SAFETY: the call takes a descriptor and flags, and no memory.
        if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, libc::O_DIRECT) } != 0 {
            return Err(FileError::NoDirectIo(io::Error::last_os_error()));
        }
        // Holes are read without the device, and some devices compress or deduplicate.
        let (chunk, mut rng) = (ring::leak_pages(1 << 20), Rng::new(1));
        for index in 0..u64::from(size_mib) {
            rng.fill(chunk);
            file.write_all_at(chunk, index * MIB)?;
        }
        file.sync_all()?;
        Ok(TestFile { file, blocks: u64::from(size_mib) * MIB / u64::from(BLOCK_SIZE) })
    }

    /// Keeps `depth` operations in flight for the duration, and completes at least that many.
    pub(super) fn measure(
        &self,
        io: IoBackend,
        access: Access,
        depth: usize,
        duration: Duration,
    ) -> io::Result<Sample> {
        match io {
            IoBackend::Uring => self.measure_ring(access, depth, duration),
            _ => self.measure_threads(access, depth, duration),
        }
    }

    /// The block of the operation that follows one on block `last`.
    fn next_block(&self, access: Access, last: u64, rng: &mut Rng) -> u64 {
        match access {
            Access::Read => rng.below(self.blocks),
            Access::DurableWrite => (last + 1) % self.blocks,
        }
    }

    /// The threads inherit the core of the caller.
    fn measure_threads(
        &self,
        access: Access,
        depth: usize,
        duration: Duration,
    ) -> io::Result<Sample> {
        let pages = ring::leak_pages(depth * PAGE_SIZE).chunks_mut(PAGE_SIZE);
        let workers: Vec<_> = pages.map(|page| (page, histogram())).collect();
        let (cpu_before, begin) = (process_cpu_nanos(), now());
        let results = std::thread::scope(|scope| {
            let spawn = |(seed, (page, mut latencies))| {
                std::thread::Builder::new().spawn_scoped(scope, move || {
                    let work = || {
                        self.repeat(access, page, Rng::new(seed), begin + duration, &mut latencies)
                    };
                    let (done, waited) = with_core_wait(work);
                    done.map(|()| (latencies, waited))
                })
            };
            let threads = (cpu_before..).zip(workers).map(spawn).collect::<io::Result<Vec<_>>>()?;
            let ended =
                threads.into_iter().map(|it| it.join().expect("a measurement does not panic"));
            ended.collect::<io::Result<Vec<_>>>()
        })?;
        let (elapsed, cpu) =
            (now() - begin, Duration::from_nanos(process_cpu_nanos() - cpu_before));
        // Several threads also wait for each other, which is no distortion.
        let waited = if let [(_, waited)] = results[..] { waited } else { Duration::ZERO };
        let all = results.iter().fold(histogram(), |all, (latencies, _)| all + latencies);
        Sample::new(depth, &latency(&all), elapsed.as_secs_f64(), cpu, waited)
    }

    /// Makes blocking calls until `end`, and at least one.
    fn repeat(
        &self,
        access: Access,
        page: &mut [u8],
        mut rng: Rng,
        end: Instant,
        latencies: &mut Histogram<u64>,
    ) -> io::Result<()> {
        rng.fill(page);
        let (mut block, mut time) = (rng.below(self.blocks), now());
        loop {
            block = self.next_block(access, block, &mut rng);
            let offset = block * u64::from(BLOCK_SIZE);
            match access {
                Access::Read => self.file.read_exact_at(page, offset)?,
                Access::DurableWrite => self.write_durably(page, offset)?,
            }
            let started = std::mem::replace(&mut time, now());
            latencies
                .saturating_record(u64::try_from((time - started).as_nanos()).unwrap_or(u64::MAX));
            if time >= end {
                return Ok(());
            }
        }
    }

    fn write_durably(&self, page: &mut [u8], offset: u64) -> io::Result<()> {
        let vector = libc::iovec { iov_base: page.as_mut_ptr().cast(), iov_len: page.len() };
        let (file, offset) = (self.file.as_raw_fd(), offset.cast_signed());
        // SAFETY: the vector describes `page`, which outlives the call.
        let written =
            unsafe { libc::pwritev2(file, &raw const vector, 1, offset, libc::RWF_DSYNC) };
        match usize::try_from(written) {
            Ok(size) if size == page.len() => Ok(()),
            Ok(_) => Err(io::Error::other("the disk transferred less than a block")),
            Err(_) => Err(io::Error::last_os_error()),
        }
    }

    fn measure_ring(&self, access: Access, depth: usize, duration: Duration) -> io::Result<Sample> {
        let mut ring = ring::open(u32::try_from(depth).expect("a small depth"))?;
        let (memory, mut rng) =
            (ring::leak_pages(depth * PAGE_SIZE), Rng::new(process_cpu_nanos()));
        rng.fill(memory);
        ring.submitter().register_files(&[self.file.as_raw_fd()])?;
        let region = ring::register(&ring, memory)?;
        let (mut latencies, mut next_block) = (histogram(), rng.below(self.blocks));
        let mut entry = |slot: usize| {
            let buffer = region.wrapping_add(slot * PAGE_SIZE);
            next_block = self.next_block(access, next_block, &mut rng);
            let offset = next_block * u64::from(BLOCK_SIZE);
            let entry = match access {
                Access::Read => {
                    opcode::ReadFixed::new(Fixed(0), buffer, BLOCK_SIZE, 0).offset(offset).build()
                }
                Access::DurableWrite => {
                    let write = opcode::WriteFixed::new(Fixed(0), buffer, BLOCK_SIZE, 0);
                    write.offset(offset).rw_flags(libc::RWF_DSYNC).build()
                }
            };
            entry.user_data(slot as u64)
        };
        let (measured, waited) = with_core_wait(|| -> io::Result<_> {
            let (cpu_before, begin) = (process_cpu_nanos(), now());
            let (mut started, mut in_flight, mut time) = (vec![begin; depth], depth, begin);
            // SAFETY: each slot has its own page of the leaked region, and one operation at a time.
            (0..depth).try_for_each(|slot| unsafe { ring::push(&mut ring, &entry(slot)) })?;
            while in_flight > 0 {
                ring::wait(&ring)?;
                time = now();
                loop {
                    let Some(completion) = ring.completion().next() else { break };
                    if ring::size_of_result(completion.result())? != BLOCK_SIZE {
                        return Err(io::Error::other("the disk transferred less than a block"));
                    }
                    let slot = usize::try_from(completion.user_data()).expect("a slot");
                    let nanos = (time - std::mem::replace(&mut started[slot], time)).as_nanos();
                    latencies.saturating_record(u64::try_from(nanos).unwrap_or(u64::MAX));
                    if time - begin < duration {
                        // SAFETY: as above; the slot's previous operation has completed.
                        unsafe { ring::push(&mut ring, &entry(slot))? };
                    } else {
                        in_flight -= 1;
                    }
                }
            }
            Ok((time - begin, Duration::from_nanos(process_cpu_nanos() - cpu_before)))
        });
        let (elapsed, cpu) = measured?;
        Sample::new(depth, &latency(&latencies), elapsed.as_secs_f64(), cpu, waited)
    }
}

fn check_file_system(file: &File, size_mib: u64) -> Result<(), FileError> {
    // SAFETY: the struct contains only integers, for which zero is valid.
    let mut system: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer refers to a writable struct of the right type.
    if unsafe { libc::fstatfs(file.as_raw_fd(), &raw mut system) } != 0 {
        return Err(io::Error::last_os_error().into());
    }
    // The types of these fields differ between C libraries.
    if i128::from(system.f_type) == i128::from(libc::TMPFS_MAGIC) {
        return Err(FileError::InMemory);
    }
    let free_mib = i128::from(system.f_bavail) * i128::from(system.f_bsize) / i128::from(MIB);
    let free_mib = u64::try_from(free_mib).unwrap_or(0);
    if size_mib > free_mib / 2 { Err(FileError::NoSpace(free_mib)) } else { Ok(()) }
}

/// CPU time of all threads, which include the kernel's workers of a ring.
fn process_cpu_nanos() -> u64 {
    crate::usage::cpu_nanos(libc::CLOCK_PROCESS_CPUTIME_ID)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::bare::tests::{BACKENDS, directory_on_disk};

    #[test]
    fn file_has_no_name_and_no_holes() {
        let dir = directory_on_disk();
        let created = TestFile::create(dir.path(), 2).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let metadata = created.file.metadata().unwrap();
        assert!(metadata.len() == 2 * MIB && metadata.blocks() * 512 >= 2 * MIB, "{metadata:?}");
    }

    #[test]
    fn existing_file_with_the_same_name_is_untouched() {
        let dir = directory_on_disk();
        let path = dir.path().join(format!("annulus-bench-limits-{}", std::process::id()));
        fs::write(&path, "kept").unwrap();
        TestFile::create(dir.path(), 1).unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"kept");
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn one_durable_write_changes_one_block_and_reads_change_none() {
        let dir = directory_on_disk();
        let created = TestFile::create(dir.path(), 1).unwrap();
        let content = || {
            let bytes = ring::leak_pages(1 << 20);
            created.file.read_exact_at(bytes, 0).unwrap();
            bytes
        };
        let cases = [(Access::Read, 32, 0), (Access::DurableWrite, 1, 1)];
        for (io, (access, depth, expected)) in
            BACKENDS.into_iter().flat_map(|io| cases.map(|it| (io, it)))
        {
            let before = content();
            created.measure(io, access, depth, Duration::ZERO).unwrap();
            let blocks = before.chunks(PAGE_SIZE).zip(content().chunks(PAGE_SIZE));
            assert_eq!(blocks.filter(|(old, new)| old != new).count(), expected);
        }
    }
}
