//! Whether shard threads are pinned to cores, and to which.
//!
//! Invariant: shards are pinned only if the operator has chosen the cores, or if they occupy every
//! core in the process's affinity mask. Otherwise all nodes on a host would choose the same first
//! cores and leave the others idle.

use std::io;
use std::os::unix::thread::JoinHandleExt;
use std::thread::JoinHandle;

use annulus_tuning::host::Host;

use annulus_config::Config;

/// The cores of a node's shards.
pub(super) struct Pinning {
    cores: Vec<usize>,
    /// The affinity mask of the process; empty if unknown.
    mask: Vec<usize>,
    /// Whether the operator has chosen `cores`.
    is_chosen: bool,
}

impl Pinning {
    /// `is_cores_set`: whether the option `cores` was given.
    pub(super) fn new(config: &Config, is_cores_set: bool, host: &Host) -> Pinning {
        // A program that embeds the server chooses cores by changing the `Config`.
        let is_chosen = is_cores_set || config.cores != host.cores_usable();
        Pinning { cores: config.cores.clone(), mask: host.cores_allowed.clone(), is_chosen }
    }

    /// The core of a shard in a node with `shards` shards; `None` leaves it to the kernel.
    pub(super) fn core(&self, shard: u32, shards: u32) -> Option<usize> {
        let fills_mask = self.cores == self.mask && shards as usize >= self.mask.len();
        (self.is_chosen || fills_mask).then(|| self.cores[shard as usize % self.cores.len()])
    }

    /// Pins a running thread to `core`, or lets it use the whole mask again.
    pub(super) fn repin<T>(&self, thread: &JoinHandle<T>, core: Option<usize>) -> io::Result<()> {
        const BITS: usize = libc::c_ulong::BITS as usize;
        let cores = if core.is_some() { core.as_slice() } else { &self.mask };
        let mut set: Vec<libc::c_ulong> = vec![0; size_of::<libc::cpu_set_t>() * 8 / BITS];
        for core in cores {
            set.resize(set.len().max(core / BITS + 1), 0);
            set[core / BITS] |= 1 << (core % BITS);
        }
        let (thread, size) = (thread.as_pthread_t(), size_of_val(&*set));
        // SAFETY: the thread has not been joined, because its handle exists. `set` has `size` readable
        // bytes, and at least the size and alignment of a `cpu_set_t`.
        match unsafe { libc::pthread_setaffinity_np(thread, size, set.as_ptr().cast()) } {
            0 => Ok(()),
            code => Err(io::Error::from_raw_os_error(code)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_config::{CoreList, Flags};

    fn cores_of(shards: u32, cores: Option<&[usize]>, quota: Option<f64>) -> Option<Vec<usize>> {
        let host = Host { cores_allowed: vec![2, 3, 4], cpu_quota_cores: quota, ..Host::default() };
        let flags = Flags { cores: cores.map(|it| CoreList(it.to_vec())), ..Flags::default() };
        let pinning = Pinning::new(&Config::resolve(flags, &host).unwrap(), cores.is_some(), &host);
        (0..shards).map(|shard| pinning.core(shard, shards)).collect()
    }

    #[test]
    fn shards_are_pinned_by_default_only_if_they_fill_the_mask() {
        assert_eq!(cores_of(2, None, None), None);
        assert_eq!(cores_of(3, None, None), Some(vec![2, 3, 4]));
        assert_eq!(cores_of(4, None, None), Some(vec![2, 3, 4, 2]));
        assert_eq!(cores_of(2, None, Some(2.0)), None);
        assert_eq!(cores_of(3, None, Some(2.0)), None);
    }

    #[test]
    fn shards_are_pinned_to_chosen_cores() {
        assert_eq!(cores_of(2, Some(&[4]), None), Some(vec![4, 4]));
        assert_eq!(cores_of(1, Some(&[2, 3, 4]), None), Some(vec![2]));
    }

    #[test]
    fn running_thread_is_pinned_and_released() {
        let host = Host::probe();
        let pinning = Pinning { cores: Vec::new(), mask: host.cores_allowed, is_chosen: false };
        let (request, requests) = std::sync::mpsc::channel();
        let (reply, replies) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            for () in requests {
                let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
                let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
                reply.send(annulus_tuning::host::parse_core_list(list.unwrap()).unwrap()).unwrap();
            }
        });
        let last = *pinning.mask.last().unwrap();
        for (core, expected) in [(Some(last), vec![last]), (None, pinning.mask.clone())] {
            pinning.repin(&thread, core).unwrap();
            request.send(()).unwrap();
            assert_eq!(replies.recv().unwrap(), expected);
        }
        drop(request);
        thread.join().unwrap();
    }
}
