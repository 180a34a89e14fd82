//! Trees of `/proc` and `/sys` for tests. They are constructed in the kernel's formats, not recorded on real hosts.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use crate::host::parse_core_list;

pub(crate) struct Tree(tempfile::TempDir);

pub(crate) fn cores(list: &str) -> Vec<usize> {
    parse_core_list(list).unwrap()
}

impl Tree {
    /// A virtual machine that shows none of the files.
    pub(crate) fn empty() -> Tree {
        Tree(tempfile::tempdir().unwrap())
    }

    /// 32 cores without SMT, and 256 GiB.
    pub(crate) fn one_socket() -> Tree {
        Tree::with_nodes("0-31", &["0-31"])
    }

    /// Each socket has 32 physical cores of two threads, and 256 GiB.
    pub(crate) fn two_sockets() -> Tree {
        let tree = Tree::with_nodes("0-127", &["0-31,64-95", "32-63,96-127"]);
        for core in 0..128 {
            let file = format!("sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list");
            tree.write(&file, &format!("{},{}\n", core % 64, core % 64 + 64));
        }
        tree
    }

    fn with_nodes(online: &str, nodes: &[&str]) -> Tree {
        let tree = Tree::empty();
        tree.write("sys/devices/system/cpu/online", &format!("{online}\n"));
        tree.write("proc/self/numa_maps", "55d0 default file=/usr/bin/annulus mapped=2 N0=2\n");
        tree.write("proc/self/status", &format!("Mems_allowed_list:\t0-{}\n", nodes.len() - 1));
        for (id, list) in nodes.iter().enumerate() {
            let dir = format!("sys/devices/system/node/node{id}");
            tree.write(&format!("{dir}/cpulist"), &format!("{list}\n"));
            tree.write(&format!("{dir}/meminfo"), &format!("Node {id} MemTotal:   268435456 kB\n"));
        }
        tree.write("sys/devices/pci/bridge/irq", "24\n");
        tree.write("sys/devices/pci/bridge/msi_irqs/24", "msi\n");
        tree.route(24, online);
        tree
    }

    pub(crate) fn root(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn write(&self, path: &str, text: &str) {
        let path = self.root().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Creates a directory and a symbolic link to it.
    pub(crate) fn link(&self, link: &str, dir: &str) {
        let (link, dir) = (self.root().join(link), self.root().join(dir));
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        fs::create_dir_all(&dir).unwrap();
        symlink(dir, link).unwrap();
    }

    /// Adds a PCI function behind the bridge, with these MSI-X vectors.
    pub(crate) fn add_device(&self, class: &str, name: &str, node: i32, vectors: Range<usize>) {
        let function = format!("sys/devices/pci/bridge/{name}");
        self.link(&format!("sys/class/{class}/{name}"), &format!("{function}/{class}/{name}"));
        if class == "net" {
            self.write(&format!("sys/class/net/{name}/operstate"), "up\n");
        }
        self.write(&format!("{function}/irq"), "0\n");
        self.write(&format!("{function}/numa_node"), &format!("{node}\n"));
        vectors.for_each(|number| self.write(&format!("{function}/msi_irqs/{number}"), "msix\n"));
    }

    /// Allows these cores for an interrupt.
    pub(crate) fn route(&self, number: usize, list: &str) {
        self.write(&format!("proc/irq/{number}/smp_affinity_list"), &format!("{list}\n"));
    }

    /// Routes one interrupt to each of these cores, beginning with the interrupt `first`.
    pub(crate) fn spread(&self, first: usize, list: &str) {
        (first..).zip(cores(list)).for_each(|(number, core)| self.route(number, &core.to_string()));
    }

    /// Marks an interrupt as managed by the kernel.
    pub(crate) fn fix(&self, number: usize) {
        let setting = self.root().join(format!("proc/irq/{number}/smp_affinity_list"));
        fs::set_permissions(setting, fs::Permissions::from_mode(0o444)).unwrap();
    }
}
