//! The NUMA nodes of the host, the memory that this process may take from them, and the NUMA node of each shard.
//!
//! By default, Linux takes a page from the NUMA node of the thread that first touches it, and from the next NUMA node when
//! that one is full. A shard's memory is therefore local if its threads stay on one NUMA node.
//!
//! Invariant: read-only. Annulus never sets a memory policy, and a missing or malformed file is an unknown fact.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;

use serde::Serialize;

use crate::findings::{Finding, costly, good, local_memory};
use crate::host::{field, format_core_list, parse_core_list, parse_kib};

/// The NUMA layout as this process sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Numa {
    /// Ascending by ID; empty if the kernel reports none.
    pub(crate) nodes: Vec<NumaNode>,
    /// The memory policy that the process has inherited, such as `bind:0`; none for local allocation.
    policy: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct NumaNode {
    pub(crate) id: usize,
    pub(crate) cores: Vec<usize>,
    memory_bytes: Option<u64>,
    /// Whether the cpuset and the policy let the process take memory from this NUMA node.
    is_memory_allowed: bool,
}

impl Numa {
    /// Reads the layout of this host.
    #[must_use]
    pub fn probe() -> Numa {
        Numa::probe_at(Path::new("/"))
    }

    /// Reads the layout from `proc` and `sys` in this directory.
    #[must_use]
    pub fn probe_at(root: &Path) -> Numa {
        let policy = read_policy(&root.join("proc/self/numa_maps"));
        let bound = policy
            .as_deref()
            .filter(|policy| policy.starts_with("bind"))
            .and_then(|policy| parse_core_list(policy.split_once(':')?.1));
        let status = fs::read_to_string(root.join("proc/self/status")).unwrap_or_default();
        let cpuset = field(&status, "Mems_allowed_list:").and_then(parse_core_list);
        let read_node = |entry: fs::DirEntry| {
            let id = entry.file_name().to_str()?.strip_prefix("node")?.parse().ok()?;
            let read = |name| fs::read_to_string(entry.path().join(name)).unwrap_or_default();
            Some(NumaNode {
                id,
                // A NUMA node may consist only of memory.
                cores: parse_core_list(&read("cpulist")).unwrap_or_default(),
                memory_bytes: field(&read("meminfo"), &format!("Node {id} MemTotal:"))
                    .and_then(parse_kib),
                is_memory_allowed: bound.iter().chain(&cpuset).all(|ids| ids.contains(&id)),
            })
        };
        let entries = fs::read_dir(root.join("sys/devices/system/node")).into_iter().flatten();
        let mut nodes: Vec<NumaNode> = entries.flatten().filter_map(read_node).collect();
        nodes.sort_by_key(|node| node.id);
        Numa { nodes, policy }
    }

    /// These cores, grouped by NUMA node. Empty if confining a shard to a group would not make its memory local: there is
    /// only one group, or the operator has chosen where memory comes from.
    #[must_use]
    pub fn core_groups(&self, cores: &[usize]) -> Vec<Vec<usize>> {
        let groups: Vec<Vec<usize>> = self
            .nodes_of(cores)
            .filter(|node| node.is_memory_allowed)
            .map(|node| node.cores.iter().copied().filter(|core| cores.contains(core)).collect())
            .collect();
        let is_complete = cores.iter().all(|core| groups.iter().any(|group| group.contains(core)));
        if groups.len() > 1 && is_complete && self.policy.is_none() { groups } else { Vec::new() }
    }

    /// The cores of the NUMA node to which the block device with this number is attached, according to `sys` in `root`.
    /// Empty if that is unknown, or if the device spans NUMA nodes.
    #[doc(hidden)]
    #[must_use]
    pub fn cores_near_device(&self, root: &Path, device: u64) -> &[usize] {
        let name = format!("sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
        let id = node_of_device(&root.join(name));
        self.nodes.iter().find(|node| Some(node.id) == id).map_or(&[], |node| &node.cores)
    }

    /// Evaluates the layout for shards on these cores, with a budget of `memory` bytes.
    #[must_use]
    pub fn finding(&self, cores: &[usize], memory: u64) -> Finding {
        let allowed = || self.nodes.iter().filter(|node| node.is_memory_allowed);
        let allowed_bytes: Option<u64> = allowed().map(|node| node.memory_bytes).sum();
        let is_restricted =
            self.nodes.iter().any(|node| !node.is_memory_allowed && node.memory_bytes != Some(0));
        // Resident memory may exceed the budget by a tenth.
        if let Some(bytes) = allowed_bytes.filter(|bytes| is_restricted && memory > bytes / 11 * 10)
        {
            let fact = format!(
                "the cpuset or memory policy allows only NUMA nodes with {} MiB, so a node with {} MiB of \
                 memory can be killed",
                bytes >> 20,
                memory >> 20
            );
            let remedy = format!("--memory {}MiB, or allow more NUMA nodes", (bytes / 4 * 3) >> 20);
            return costly("numa", fact, remedy);
        }
        let remote = self.nodes_of(cores).filter(|node| !node.is_memory_allowed);
        let remote: Vec<usize> = remote.map(|node| node.id).collect();
        if !remote.is_empty() {
            let ids = format_core_list(&remote);
            return costly(
                "numa",
                format!("shards on NUMA node {ids} cannot use local memory"),
                "allow that memory in the cpuset and in numactl, or select other --cores",
            );
        }
        match &self.policy {
            Some(policy) => good("numa", format!("the memory policy `{policy}` places all memory")),
            None => local_memory(self.nodes_of(cores).count()),
        }
    }

    fn nodes_of<'a>(&'a self, cores: &'a [usize]) -> impl Iterator<Item = &'a NumaNode> {
        self.nodes.iter().filter(|node| node.cores.iter().any(|core| cores.contains(core)))
    }
}

/// The NUMA node of a block device's directory in `/sys`. A partition is inside its disk, and a disk inside its
/// controller. A device mapper or RAID lists its parts in `slaves`, and a multipath NVMe subsystem links its controllers.
fn node_of_device(device: &Path) -> Option<usize> {
    let read =
        |dir: &Path| fs::read_to_string(dir.join("numa_node")).ok()?.trim().parse::<usize>().ok();
    let children = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    for dir in device.canonicalize().ok()?.ancestors() {
        let parts = children(&dir.join("slaves"));
        let mut ids: Vec<usize> = parts.filter_map(|it| node_of_device(&it.path())).collect();
        ids.extend(read(dir));
        if dir.join("subsysnqn").exists() {
            ids.extend(children(dir).filter_map(|it| read(&it.path())));
        }
        if let Some(first) = ids.first() {
            return ids.iter().all(|id| id == first).then_some(*first);
        }
    }
    None
}

/// The policy of the first mapping, which has none of its own and so shows that of the process (numa(7)). A seccomp filter
/// may refuse `get_mempolicy`.
fn read_policy(numa_maps: &Path) -> Option<String> {
    let line = BufReader::new(File::open(numa_maps).ok()?).lines().next()?.ok()?;
    let (_address, rest) = line.split_once(' ')?;
    if rest.starts_with("default") || rest.starts_with("local") {
        return None;
    }
    // The name of a mode can contain a space, as in `prefer (many):0-1`.
    let (mode, rest) = rest.split_once(':')?;
    Some(format!("{mode}:{}", rest.split(' ').next()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::findings::Grade;
    use crate::test_tree::{Tree, cores};

    const GIB: u64 = 1 << 30;

    fn groups(tree: &Tree, mask: &str) -> Vec<String> {
        let groups = Numa::probe_at(tree.root()).core_groups(&cores(mask));
        groups.iter().map(|group| format_core_list(group)).collect()
    }

    fn finding(tree: &Tree, mask: &str, memory: u64) -> Finding {
        Numa::probe_at(tree.root()).finding(&cores(mask), memory)
    }

    #[test]
    fn drives_are_traced_to_their_socket() {
        let tree = Tree::two_sockets();
        let (near, far) = ("sys/devices/pci/a/nvme0", "sys/devices/pci/b/nvme1");
        tree.write(&format!("{near}/numa_node"), "0\n");
        tree.write(&format!("{far}/numa_node"), "1\n");
        tree.link("sys/dev/block/259:0", &format!("{near}/nvme0n1/nvme0n1p1"));
        let subsystem = "sys/devices/virtual/nvme-subsys1";
        tree.write(&format!("{subsystem}/subsysnqn"), "nqn\n");
        tree.link(&format!("{subsystem}/nvme1"), far);
        tree.link("sys/dev/block/259:1", &format!("{subsystem}/nvme1n1"));
        for (minor, parts) in [(2, &[1][..]), (3, &[0, 1]), (4, &[])] {
            let dir = format!("sys/devices/virtual/dm-{minor}");
            tree.link(&format!("sys/dev/block/259:{minor}"), &dir);
            for part in parts {
                tree.link(&format!("{dir}/slaves/{part}"), &format!("sys/dev/block/259:{part}"));
            }
        }
        let numa = Numa::probe_at(tree.root());
        let first_core =
            |minor| numa.cores_near_device(tree.root(), libc::makedev(259, minor)).first().copied();
        assert_eq!([0, 1, 2, 3, 4].map(first_core), [Some(0), Some(32), Some(32), None, None]);
    }

    #[test]
    fn cores_of_two_sockets_are_grouped_within_the_mask() {
        let tree = Tree::two_sockets();
        assert_eq!(groups(&tree, "0-127"), ["0-31,64-95", "32-63,96-127"]);
        assert_eq!(groups(&tree, "30-33,96"), ["30-31", "32-33,96"]);
        assert!(groups(&tree, "0-7").is_empty());
        assert!(groups(&tree, "0-128").is_empty(), "core 128 belongs to no NUMA node");
        assert_eq!(finding(&tree, "0-127", 400 * GIB), local_memory(2));
    }

    #[test]
    fn one_socket_and_a_host_without_the_files_have_no_groups() {
        for tree in [Tree::one_socket(), Tree::empty()] {
            assert!(groups(&tree, "0-31").is_empty());
            assert_eq!(finding(&tree, "0-31", 1000 * GIB), local_memory(1));
        }
    }

    #[test]
    fn memory_policy_of_the_operator_is_left_alone() {
        let tree = Tree::two_sockets();
        for policy in ["interleave:0-1", "prefer:1", "prefer (many):0-1", "bind=static:0-1"] {
            tree.write("proc/self/numa_maps", &format!("55d0 {policy} file=/a:b N0=2\n"));
            assert!(groups(&tree, "0-127").is_empty(), "{policy}");
            let found = finding(&tree, "0-127", 400 * GIB);
            assert!(found.grade == Grade::Good && found.fact.contains(&format!("`{policy}`")));
        }
        tree.write("proc/self/numa_maps", "55d0 local file=/a:b N0=2\n");
        assert_eq!(groups(&tree, "0-127").len(), 2);
    }

    #[test]
    fn memory_of_only_one_socket_is_reported() {
        for (file, text) in [
            ("proc/self/status", "Mems_allowed_list:\t0\n"),
            ("proc/self/numa_maps", "55d0 bind:0 file=/a N0=2\n"),
        ] {
            let tree = Tree::two_sockets();
            tree.write(file, text);
            assert!(groups(&tree, "0-127").is_empty());
            assert!(finding(&tree, "0-127", GIB).fact.contains("NUMA node 1 cannot"));
            // The default budget, half of the host, is all of one socket.
            assert!(finding(&tree, "0-31", 256 * GIB).remedy.starts_with("--memory 196608MiB"));
            assert_eq!(finding(&tree, "0-31", 192 * GIB).grade, Grade::Good);
        }
    }

    #[test]
    fn numa_node_without_cores_gets_no_group() {
        let tree = Tree::two_sockets();
        tree.write("sys/devices/system/node/node2/cpulist", "\n");
        assert_eq!(groups(&tree, "0-127").len(), 2);
    }
}
