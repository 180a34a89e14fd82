//! The cores that receive the interrupts of network devices and drives, and the cores that shards should leave to them.
//!
//! Only the network counts for the advice. The kernel spreads the queues of an NVMe drive over all cores and refuses to
//! move their interrupts, and older kernels do not show which interrupts they manage in this way.
//!
//! Invariant: read-only, and a missing or malformed file is an unknown fact. [`Interrupts::reservation`] is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::findings::{Finding, costly, good};
use crate::host::{format_core_list, parse_core_list, runs};
use crate::numa::Numa;

/// With fewer cores, a free one costs more than the interrupts do. These three numbers are estimates, not measurements.
const CORES_MIN: usize = 32;
/// One core in this many is proposed for interrupts that must first be moved.
const CORES_PER_FREE_CORE: usize = 16;
/// At most one core in this many is left free.
const CORES_PER_FREE_CORE_MIN: usize = 8;

/// The interrupts of the host's devices.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Interrupts {
    devices: Vec<Device>,
    /// For each online core, the hardware threads of its physical core.
    #[serde(skip)]
    siblings: BTreeMap<usize, Vec<usize>>,
}

/// A PCI function that has interrupts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Device {
    name: String,
    kind: DeviceKind,
    numa_node: Option<usize>,
    interrupts: Vec<Interrupt>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum DeviceKind {
    Network,
    Drive,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Interrupt {
    number: usize,
    /// The cores that receive it now.
    cores: Vec<usize>,
    /// The cores among which the kernel may choose.
    #[serde(skip)]
    cores_allowed: Vec<usize>,
    /// Whether the kernel shows that not even root can move it.
    is_fixed: bool,
}

/// A division of the cores between the shards and the network's interrupts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The cores for shards, ascending.
    pub shard_cores: Vec<usize>,
    /// The cores for interrupts, ascending.
    pub free_cores: Vec<usize>,
    /// Shell commands that move the interrupts to `free_cores`; empty if they are there.
    pub commands: Vec<String>,
}

impl Interrupts {
    /// Reads the interrupts of this host.
    #[must_use]
    pub fn probe() -> Interrupts {
        Interrupts::probe_at(Path::new("/"))
    }

    /// Reads the interrupts from `proc` and `sys` in this directory.
    #[must_use]
    pub fn probe_at(root: &Path) -> Interrupts {
        let (mut devices, mut seen) = (Vec::new(), BTreeSet::new());
        // With NVMe multipathing, a block device is virtual, and only its controller leads to the PCI function.
        for (class, kind) in [
            ("sys/class/net", DeviceKind::Network),
            ("sys/class/nvme", DeviceKind::Drive),
            ("sys/block", DeviceKind::Drive),
        ] {
            for name in names_in(&root.join(class)) {
                let link = root.join(class).join(&name);
                let is_active = kind == DeviceKind::Drive
                    || ["up", "unknown"].contains(&read(&link.join("operstate")).as_str());
                if let Some(function) = pci_function(root, &link)
                    && is_active
                    && seen.insert(function.clone())
                {
                    // The file contains -1 if the NUMA node is unknown.
                    let numa_node = read(&function.join("numa_node")).parse().ok();
                    let interrupts = interrupts_of(root, &function);
                    devices.push(Device { name, kind, numa_node, interrupts });
                }
            }
        }
        devices.retain(|device| !device.interrupts.is_empty());
        let cpus = root.join("sys/devices/system/cpu");
        let siblings_of = |core: usize| {
            let list = read(&cpus.join(format!("cpu{core}/topology/thread_siblings_list")));
            (core, parse_core_list(&list).unwrap_or_else(|| vec![core]))
        };
        let online = parse_core_list(&read(&cpus.join("online"))).unwrap_or_default();
        Interrupts { devices, siblings: online.into_iter().map(siblings_of).collect() }
    }

    /// The cores to leave free among those that the process may use; none if that would not help or cannot work.
    #[must_use]
    pub fn reservation(&self, numa: &Numa, cores: &[usize]) -> Option<Reservation> {
        if cores.len() < CORES_MIN {
            return None;
        }
        let divide = |free: BTreeSet<usize>, commands| {
            let (free_cores, shard_cores): (Vec<usize>, Vec<usize>) =
                cores.iter().partition(|core| free.contains(core));
            let is_affordable =
                (1..=cores.len() / CORES_PER_FREE_CORE_MIN).contains(&free_cores.len());
            is_affordable.then_some(Reservation { shard_cores, free_cores, commands })
        };
        let allowed = self.network_interrupts().flat_map(|it| &it.cores_allowed);
        let allowed = allowed.flat_map(|core| self.physical_core(*core)).collect();
        if let Some(reservation) = divide(allowed, Vec::new()) {
            return Some(reservation);
        }
        // In a cpuset, the interrupts also serve programs whose needs are unknown.
        let has_whole_host = self.siblings.keys().eq(cores);
        if !has_whole_host || self.network_interrupts().any(|it| it.is_fixed) {
            return None;
        }
        let mut numbers_by_node: BTreeMap<Option<usize>, Vec<usize>> = BTreeMap::new();
        for device in self.network_devices() {
            let numbers = device.interrupts.iter().map(|it| it.number);
            numbers_by_node.entry(device.numa_node).or_default().extend(numbers);
        }
        let share = cores.len() / CORES_PER_FREE_CORE / numbers_by_node.len().max(1);
        let (mut free, mut commands) = (BTreeSet::new(), Vec::new());
        for (id, mut numbers) in numbers_by_node {
            let node = numa.nodes.iter().find(|node| Some(node.id) == id && !node.cores.is_empty());
            let mut targets = BTreeSet::new();
            for core in node.map_or(cores, |node| &node.cores) {
                if targets.len() < share.clamp(1, numbers.len()) && !free.contains(core) {
                    targets.extend(self.physical_core(*core));
                }
            }
            numbers.sort_unstable();
            commands.push(move_command(&numbers, &Vec::from_iter(targets.iter().copied())));
            free.extend(targets);
        }
        divide(free, commands)
    }

    /// One finding for each device.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        if self.devices.is_empty() {
            return vec![good("interrupts", "no network device or drive shows its interrupts")];
        }
        self.devices.iter().map(|device| good("interrupts", device.describe())).collect()
    }

    fn network_devices(&self) -> impl Iterator<Item = &Device> {
        self.devices.iter().filter(|device| device.kind == DeviceKind::Network)
    }

    fn network_interrupts(&self) -> impl Iterator<Item = &Interrupt> {
        self.network_devices().flat_map(|device| &device.interrupts)
    }

    /// The core and its siblings; empty if it is offline.
    fn physical_core(&self, core: usize) -> Vec<usize> {
        self.siblings.get(&core).cloned().unwrap_or_default()
    }
}

impl Reservation {
    /// Evaluates shards that occupy these cores.
    #[must_use]
    pub fn finding(&self, cores: &[usize]) -> Finding {
        let free = format_core_list(&self.free_cores);
        if self.commands.is_empty() && !self.free_cores.iter().any(|core| cores.contains(core)) {
            return good("interrupts", format!("cores {free} are free for the network"));
        }
        let mut remedy = format!("leave cores {free} free with the proposed `shards` and `cores`");
        if !self.commands.is_empty() {
            remedy += ", turn off irqbalance, and run as root in bash after each boot: ";
            remedy += &self.commands.join("; ");
        }
        costly("interrupts", "the network's interrupts can delay the shards on their cores", remedy)
    }
}

impl Device {
    fn describe(&self) -> String {
        let cores: BTreeSet<usize> =
            self.interrupts.iter().flat_map(|it| &it.cores).copied().collect();
        let noun = if cores.len() == 1 { "core" } else { "cores" };
        let node = self.numa_node.map_or(String::new(), |id| format!(" (NUMA node {id})"));
        let fixed = match self.interrupts.iter().filter(|it| it.is_fixed).count() {
            0 => String::new(),
            count => format!(", {count} of them fixed by the kernel"),
        };
        let (name, count) = (&self.name, self.interrupts.len());
        let cores = format_core_list(&Vec::from_iter(cores));
        format!("{name}{node}: {count} on {noun} {cores}{fixed}")
    }
}

fn move_command(numbers: &[usize], cores: &[usize]) -> String {
    let word = |run: &[usize]| match run {
        [first, .., last] => format!("{{{first}..{last}}}"),
        _ => run[0].to_string(),
    };
    let numbers = runs(numbers).map(word).collect::<Vec<_>>().join(" ");
    let cores = format_core_list(cores);
    format!("for n in {numbers}; do echo {cores} >/proc/irq/$n/smp_affinity_list; done")
}

/// The nearest PCI function above a device. Those further up are bridges, whose interrupts are not the device's.
fn pci_function(root: &Path, link: &Path) -> Option<PathBuf> {
    let devices = fs::canonicalize(root.join("sys/devices")).ok()?;
    let path = fs::canonicalize(link).ok()?;
    let mut parents = path.ancestors().take_while(|dir| dir.starts_with(&devices));
    parents.find(|dir| dir.join("irq").is_file()).map(Path::to_owned)
}

/// The interrupts that a driver has requested. A vector that it has only allocated has no directory in `/proc/irq`.
fn interrupts_of(root: &Path, function: &Path) -> Vec<Interrupt> {
    let vectors = names_in(&function.join("msi_irqs"));
    let mut numbers: Vec<usize> = vectors.iter().filter_map(|name| name.parse().ok()).collect();
    if numbers.is_empty() {
        // The interrupt line of a device without MSI; 0 if there is none.
        numbers.extend(read(&function.join("irq")).parse().ok().filter(|line: &usize| *line != 0));
    }
    numbers.sort_unstable();
    let read_interrupt = |number| {
        let dir = root.join(format!("proc/irq/{number}"));
        let setting = dir.join("smp_affinity_list");
        let cores_allowed = parse_core_list(&read(&setting))?;
        let effective = parse_core_list(&read(&dir.join("effective_affinity_list")));
        let cores = effective.unwrap_or_else(|| cores_allowed.clone());
        let is_fixed = fs::metadata(&setting).ok()?.permissions().readonly();
        Some(Interrupt { number, cores, cores_allowed, is_fixed })
    };
    numbers.into_iter().filter_map(read_interrupt).collect()
}

fn names_in(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::findings::Grade;
    use crate::test_tree::{Tree, cores};

    fn reservation(tree: &Tree, mask: &str) -> Option<Reservation> {
        Interrupts::probe_at(tree.root()).reservation(&Numa::probe_at(tree.root()), &cores(mask))
    }

    fn descriptions(tree: &Tree) -> Vec<String> {
        Interrupts::probe_at(tree.root()).findings().into_iter().map(|it| it.fact).collect()
    }

    /// A network device on the second socket with a queue for each of its cores, and a drive with one for every core.
    fn server() -> Tree {
        let tree = Tree::two_sockets();
        tree.add_device("net", "eth0", 1, 200..264);
        tree.spread(200, "32-63,96-127");
        tree.add_device("nvme", "nvme0", 0, 300..428);
        tree.spread(300, "0-127");
        (300..428).for_each(|number| tree.fix(number));
        tree
    }

    #[test]
    fn devices_are_listed_once_with_their_cores() {
        let tree = server();
        tree.link("sys/block/nvme0n1", "sys/devices/pci/bridge/nvme0/nvme/nvme0/nvme0n1");
        tree.link("sys/block/loop0", "sys/devices/virtual/block/loop0");
        tree.add_device("net", "eth1", 0, 500..501);
        tree.spread(500, "0");
        tree.write("sys/class/net/eth1/operstate", "down\n");
        let expected = [
            "eth0 (NUMA node 1): 64 on cores 32-63,96-127",
            "nvme0 (NUMA node 0): 128 on cores 0-127, 128 of them fixed by the kernel",
        ];
        assert_eq!(descriptions(&tree), expected);
    }

    #[test]
    fn device_without_msi_shows_its_line_and_not_that_of_the_bridge() {
        let tree = Tree::one_socket();
        tree.add_device("net", "eth0", -1, 0..0);
        tree.write("sys/devices/pci/bridge/eth0/irq", "11\n");
        tree.route(11, "0-31");
        tree.write("proc/irq/11/effective_affinity_list", "5\n");
        assert_eq!(descriptions(&tree), ["eth0: 1 on core 5"]);
        assert_eq!(reservation(&tree, "0-31").unwrap().free_cores, [0]);
    }

    #[test]
    fn spread_interrupts_get_whole_cores_on_their_socket_and_the_advice_is_stable() {
        let tree = server();
        let advice = reservation(&tree, "0-127").unwrap();
        assert_eq!(advice.shard_cores, cores("0-31,36-95,100-127"));
        let command =
            "for n in {200..263}; do echo 32-35,96-99 >/proc/irq/$n/smp_affinity_list; done";
        assert_eq!(advice.commands, [command]);
        assert!(advice.finding(&advice.shard_cores).remedy.ends_with(command));

        (200..264).for_each(|number| tree.route(number, "32-35,96-99"));
        let followed = reservation(&tree, "0-127").unwrap();
        assert_eq!(followed, Reservation { commands: Vec::new(), ..advice });
        assert_eq!(followed.finding(&cores("0-127")).grade, Grade::Costly);
        assert_eq!(followed.finding(&followed.shard_cores).grade, Grade::Good);
    }

    #[test]
    fn network_devices_on_both_sockets_share_the_free_cores() {
        let tree = server();
        tree.add_device("net", "eth1", 0, 500..564);
        tree.spread(500, "0-31,64-95");
        let advice = reservation(&tree, "0-127").unwrap();
        assert_eq!(advice.free_cores, cores("0-1,32-33,64-65,96-97"));
        assert!(advice.commands[0].contains("{500..563}; do echo 0-1,64-65 "), "{advice:?}");
    }

    #[test]
    fn interrupts_that_cannot_move_get_no_advice() {
        let tree = server();
        tree.fix(263);
        assert_eq!(reservation(&tree, "0-127"), None);
        // An older kernel does not show that it manages the interrupts of a drive.
        let tree = Tree::one_socket();
        tree.add_device("nvme", "nvme0", 0, 300..332);
        tree.spread(300, "0-31");
        assert_eq!(reservation(&tree, "0-31"), None);
    }

    #[test]
    fn cpuset_avoids_interrupts_but_does_not_move_them() {
        let tree = server();
        assert_eq!(reservation(&tree, "32-63,96-127"), None);
        (200..264).for_each(|number| tree.route(number, "31-32"));
        assert_eq!(reservation(&tree, "32-63,96-127").unwrap().free_cores, [32, 96]);
        assert_eq!(reservation(&tree, "33-63,97-127"), None, "no interrupt is in the cpuset");
        assert_eq!(reservation(&tree, "32-47"), None, "too few cores");
    }

    #[test]
    fn host_without_the_files_gets_no_advice() {
        let tree = Tree::empty();
        assert_eq!(descriptions(&tree), ["no network device or drive shows its interrupts"]);
        assert_eq!(reservation(&tree, "0-63"), None);
    }
}
