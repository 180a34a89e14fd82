//! Chooses the drives of new shards.
//!
//! Invariant: drives get shards in proportion to their sizes, because all shards grow equally. A shard's socket decides
//! only which of those places it takes.

use std::path::PathBuf;

use annulus_engine::disk::Space;
use annulus_tuning::disk_profile::file_system;

use crate::error::NodeError;

/// The file system of each directory in `data-dir`. A *location* is an index into that list.
pub(super) struct Volumes {
    pub(super) devices: Vec<u64>,
    pub(super) spaces: Vec<Space>,
}

impl Volumes {
    pub(super) fn read(dirs: &[PathBuf]) -> Result<Volumes, NodeError> {
        let all = dirs.iter().map(|dir| file_system(dir).map_err(NodeError::file(dir)));
        let (devices, spaces) = all.collect::<Result<_, _>>()?;
        Ok(Volumes { devices, spaces })
    }

    /// The number of shards on the file system of the directory `index`.
    pub(super) fn shards_beside(&self, index: usize, locations: &[usize]) -> u32 {
        locations.iter().map(|it| u32::from(self.devices[*it] == self.devices[index])).sum()
    }

    /// Completes the locations of the shards. `is_near` is whether a shard and a location are on the same socket.
    pub(super) fn assign(
        &self,
        known: &[Option<usize>],
        is_near: impl Fn(u32, usize) -> bool,
    ) -> Vec<usize> {
        let (mut vacancies, mut locations) = (self.vacancies(known), known.to_vec());
        // The shards of a drive are adjacent, so that its failure affects few slices (`annulus_node::health`).
        vacancies.sort_by_key(|it| (Some(*it) != known[0], *it));
        for must_be_near in [true, false] {
            for (shard, location) in (0..).zip(&mut locations).filter(|(_, it)| it.is_none()) {
                let vacancy = vacancies.iter().position(|it| !must_be_near || is_near(shard, *it));
                *location = vacancy.map(|position| vacancies.remove(position));
            }
        }
        locations.into_iter().map(|it| it.expect("each new shard has a vacancy")).collect()
    }

    /// One location for each shard without one: always that which then offers its shards the most space.
    fn vacancies(&self, known: &[Option<usize>]) -> Vec<usize> {
        let sharing = |device| self.devices.iter().filter(|it| *it == device).count() as u64;
        let sizes = self.spaces.iter().zip(&self.devices);
        let sizes: Vec<u64> = sizes.map(|(space, device)| space.total / sharing(device)).collect();
        let mut counts = vec![0; sizes.len()];
        known.iter().flatten().for_each(|location| counts[*location] += 1);
        let next = |_| {
            let best = (0..sizes.len()).rev().max_by_key(|it| sizes[*it] / (counts[*it] + 1));
            let best = best.expect("data-dir has a directory");
            counts[best] += 1;
            best
        };
        known.iter().filter(|it| it.is_none()).map(next).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volumes(devices: &[u64], terabytes: &[u64]) -> Volumes {
        let spaces = terabytes.iter().map(|it| Space { free: 0, total: it << 40 }).collect();
        Volumes { devices: devices.to_vec(), spaces }
    }

    #[test]
    fn shards_follow_the_sizes_of_the_file_systems() {
        let assign = |volumes: Volumes, known: &[_]| volumes.assign(known, |_, _| false);
        assert_eq!(assign(volumes(&[1, 2, 3], &[1; 3]), &[None; 5]), [0, 0, 1, 1, 2]);
        assert_eq!(assign(volumes(&[1, 2], &[1, 3]), &[None; 4]), [0, 1, 1, 1]);
        assert_eq!(assign(volumes(&[1, 1, 2], &[1; 3]), &[None; 4]), [0, 1, 2, 2]);
        assert_eq!(
            assign(volumes(&[1, 2], &[1; 2]), &[Some(1), None, Some(1), None]),
            [1, 0, 1, 0]
        );
    }

    #[test]
    fn shards_prefer_their_socket_without_overfilling_its_drives() {
        let assign = |sockets: [u32; 4]| {
            let is_near = |shard, location: usize| shard / 4 == sockets[location];
            volumes(&[1, 2, 3, 4], &[1; 4]).assign(&[None; 8], is_near)
        };
        assert_eq!(assign([1, 0, 1, 0]), [1, 1, 3, 3, 0, 0, 2, 2]);
        assert_eq!(assign([1, 1, 1, 0]), [3, 3, 2, 2, 0, 0, 1, 1]);
    }
}
