//! Evaluates the facts: what prevents a start, what costs performance, what is proposed and why.
//!
//! Invariant: pure; the same facts give the same text. A finding that is not [`Grade::Good`]
//! includes a remedy. Only [`Grade::Fatal`] keeps a server from starting.

use annulus_engine::kernel::KERNEL_MIN;

use crate::budget::{Budget, BudgetInput, SHARDS_MAX};
use crate::descriptors::Descriptors;
use crate::disk_profile::DiskProfile;
use crate::host::Host;
use crate::kernel::{IoUring, Kernel, MEMLOCK_PER_SHARD};

/// All collected facts.
#[derive(Clone, Debug, serde::Serialize)]
pub struct SystemInfo {
    /// Cores and memory.
    pub host: Host,
    /// Kernel features and limits.
    pub kernel: Kernel,
    /// The data's disk.
    pub disk: DiskProfile,
}

#[doc(hidden)]
pub use self::SystemInfo as Facts;

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Grade {
    /// As it should be.
    Good,
    /// Works, at a cost.
    Costly,
    /// A server cannot start.
    Fatal,
}

/// One finding.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Finding {
    /// Its subject: `kernel`, `io_uring`, `memlock`, `cores`, `memory`, ...
    pub area: &'static str,
    /// Its severity.
    pub grade: Grade,
    /// What was found, and what it costs.
    pub fact: String,
    /// How to fix it; empty when there is nothing to fix.
    pub remedy: String,
}

/// One proposed option.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Choice {
    /// The option's name in a configuration file.
    pub option: &'static str,
    /// Its value, as written there.
    pub value: String,
    /// Why.
    pub reason: String,
}

pub(crate) fn good(area: &'static str, fact: impl Into<String>) -> Finding {
    Finding { area, grade: Grade::Good, fact: fact.into(), remedy: String::new() }
}

pub(crate) fn costly(
    area: &'static str,
    fact: impl Into<String>,
    remedy: impl Into<String>,
) -> Finding {
    Finding { area, grade: Grade::Costly, fact: fact.into(), remedy: remedy.into() }
}

fn fatal(area: &'static str, fact: impl Into<String>, remedy: impl Into<String>) -> Finding {
    Finding { area, grade: Grade::Fatal, fact: fact.into(), remedy: remedy.into() }
}

/// Evaluates the facts for a server with this many shards, clients and reserved bytes of disk.
#[must_use]
pub fn evaluate(
    system: &SystemInfo,
    shards: u32,
    connections: u32,
    disk_reserve: u64,
) -> Vec<Finding> {
    vec![
        check_kernel(&system.kernel),
        check_ring(&system.kernel),
        check_memlock(&system.kernel, shards),
        check_files(&system.kernel, shards, connections),
        check_cores(&system.host, shards),
        check_memory(&system.host, shards),
        check_numa(&system.kernel, &system.host),
        check_disk(&system.disk, disk_reserve),
        check_disk_speed(&system.disk),
        check_clock(&system.kernel),
    ]
}

/// The findings of [`evaluate`] that concern a disk, for a further drive.
#[doc(hidden)]
#[must_use]
pub fn evaluate_disk(disk: &DiskProfile, disk_reserve: u64) -> [Finding; 2] {
    [check_disk(disk, disk_reserve), check_disk_speed(disk)]
}

/// Former name of [`evaluate`].
#[deprecated(note = "renamed to `evaluate`")]
#[must_use]
pub fn judge(
    system: &SystemInfo,
    shards: u32,
    connections: u32,
    disk_reserve: u64,
) -> Vec<Finding> {
    evaluate(system, shards, connections, disk_reserve)
}

fn check_kernel(kernel: &Kernel) -> Finding {
    let release = if kernel.release.is_empty() { "unknown" } else { &kernel.release };
    let newer = format!(
        "use Linux {KERNEL_MIN} or later, or a kernel with its io_uring features backported"
    );
    match &kernel.ring {
        IoUring::Plain => fatal(
            "kernel",
            format!("Linux {release}: its io_uring lacks SINGLE_ISSUER and DEFER_TASKRUN"),
            newer,
        ),
        IoUring::Lacking(operations) => {
            fatal("kernel", format!("Linux {release}: its io_uring lacks {operations}"), newer)
        }
        // The ring's features count, not the release. `check_ring` reports whether there is a ring.
        _ => good("kernel", format!("Linux {release}")),
    }
}

fn check_ring(kernel: &Kernel) -> Finding {
    let allow = if kernel.container {
        "in a container, allow the system calls io_uring_setup, io_uring_enter and io_uring_register: start it \
         with a seccomp profile that allows them, or with --security-opt seccomp=unconfined; in Kubernetes with \
         seccompProfile type Localhost"
    } else {
        "check the service manager's seccomp filter (systemd: SystemCallFilter=~@io-uring)"
    };
    match (&kernel.ring, kernel.ring_disabled) {
        (IoUring::Full, _) => good("io_uring", "available, with all required features"),
        (IoUring::Plain | IoUring::Lacking(_), _) => fatal(
            "io_uring",
            "available, but required features are missing",
            "upgrade the kernel, as described above",
        ),
        (_, Some(level @ 1..)) => fatal(
            "io_uring",
            format!("disabled by kernel.io_uring_disabled = {level}"),
            if level == 1 {
                "sysctl -w kernel.io_uring_disabled=0, or add the user to the group named by kernel.io_uring_group"
            } else {
                "sysctl -w kernel.io_uring_disabled=0; add the setting to /etc/sysctl.d to make it permanent"
            },
        ),
        (IoUring::Absent, _) => {
            fatal("io_uring", "the system call is absent or hidden (ENOSYS)", allow)
        }
        (IoUring::Denied, _) => fatal("io_uring", "the system call is refused (EPERM)", allow),
        (IoUring::NoMemory, _) => fatal(
            "io_uring",
            "the locked memory limit is too low for a ring (ENOMEM)",
            "ulimit -l unlimited; systemd: LimitMEMLOCK=infinity; docker: --ulimit memlock=-1",
        ),
        (IoUring::Failed(error), _) => {
            fatal("io_uring", format!("cannot create a ring: {error}"), allow)
        }
    }
}

fn check_memlock(kernel: &Kernel, shards: u32) -> Finding {
    let Some(limit) = kernel.memlock else { return good("memlock", "unlimited") };
    let needed = u64::from(shards) * MEMLOCK_PER_SHARD;
    let fact = format!(
        "the limit is {} KiB, but {shards} shards need {} KiB; it is enough for {} shards",
        limit >> 10,
        needed >> 10,
        limit / MEMLOCK_PER_SHARD
    );
    if limit >= needed {
        return good("memlock", fact);
    }
    fatal(
        "memlock",
        fact,
        format!(
            "ulimit -l {}; systemd: LimitMEMLOCK=infinity; docker: --ulimit memlock=-1; or fewer \
             --shards",
            needed >> 10
        ),
    )
}

fn check_files(kernel: &Kernel, shards: u32, connections: u32) -> Finding {
    // The server raises its limit to the hard one.
    let division = Descriptors::divide(kernel.open_files_hard, shards);
    let Some(limit) = division.limit else { return good("descriptors", "unlimited") };
    let needed = Descriptors::limit_for(u64::from(connections), shards);
    let remedy = format!(
        "raise the hard limit: ulimit -Hn {needed}; systemd: LimitNOFILE={needed}; docker: \
         --ulimit nofile={needed}"
    );
    if division.clients == 0 {
        let fact =
            format!("the limit is {limit}, all of which {shards} shards need for their files");
        return fatal("descriptors", fact, remedy);
    }
    if division.clients < u64::from(connections) {
        let fact = format!(
            "the limit is {limit}, which allows {} client connections instead of {connections}; the rest is \
             reserved for files, other nodes and the admin port",
            division.clients
        );
        return costly("descriptors", fact, format!("{remedy}; or --connections-max"));
    }
    good("descriptors", format!("the limit is {limit}; {connections} connections need {needed}"))
}

fn check_cores(host: &Host, shards: u32) -> Finding {
    let usable = host.cores_usable();
    let quota = host
        .cpu_quota_cores
        .map_or(String::new(), |quota| format!(", a cgroup quota of {quota:.1} cores"));
    let fact = format!(
        "{} cores in the affinity mask{quota}: {} usable, {shards} shards",
        host.cores_allowed.len(),
        usable.len()
    );
    if shards as usize > usable.len() {
        return costly(
            "cores",
            format!("{fact}; shards that share a core wait for each other"),
            format!("--shards {}", usable.len()),
        );
    }
    if host.cpu_quota_cores.is_some_and(|quota| quota < 1.0) {
        return costly(
            "cores",
            format!("{fact}; shards are throttled when the CPU quota of a period is used up"),
            "use a quota of whole cores, or a cpuset instead of a quota; set --spin 0s",
        );
    }
    good("cores", fact)
}

fn check_memory(host: &Host, shards: u32) -> Finding {
    let proposed = host.memory_proposed();
    let source = match (host.memory_cgroup, host.memory_machine) {
        (Some(cgroup), Some(machine)) if cgroup < machine => {
            format!("the cgroup allows {} MiB of {} MiB", cgroup >> 20, machine >> 20)
        }
        (Some(cgroup), None) => format!("the cgroup allows {} MiB", cgroup >> 20),
        (_, Some(machine)) => format!("the machine has {} MiB, no cgroup limit", machine >> 20),
        (None, None) => "the memory size is unknown".to_owned(),
    };
    let input = BudgetInput {
        memory: proposed,
        shards,
        value_size_max: 1 << 20,
        memtable_size: None,
        cache_size: None,
        connections_max: None,
    };
    match Budget::divide(&input) {
        Ok(budget) => good(
            "memory",
            format!(
                "{source}: enough for a node of {} MiB, including {} MiB of cache",
                proposed >> 20,
                budget.cache >> 20
            ),
        ),
        Err(error) => {
            fatal("memory", format!("{source}: {error}"), "lower --shards, or add memory")
        }
    }
}

fn check_numa(kernel: &Kernel, host: &Host) -> Finding {
    let usable = host.cores_usable();
    let used = kernel.numa.iter().filter(|node| node.iter().any(|core| usable.contains(core)));
    local_memory(used.count())
}

/// The finding for cores on this many NUMA nodes, without a memory policy.
pub(crate) fn local_memory(node_count: usize) -> Finding {
    match node_count {
        0 | 1 => good("numa", "one NUMA node"),
        count => good("numa", format!("{count} NUMA nodes; each shard uses the memory of its own")),
    }
}

fn check_disk(disk: &DiskProfile, reserve: u64) -> Finding {
    let place = disk.probed.display();
    let kind = if disk.file_system.is_empty() { "unknown" } else { &disk.file_system };
    let free = disk.free_bytes.unwrap_or(0);
    let fact = format!("{kind} at {place}, {} MiB free", free >> 20);
    if disk.free_bytes.is_some_and(|free| free < reserve + (256 << 20)) {
        return fatal(
            "disk",
            format!("{fact}, not enough for the reserve of {} MiB plus data", reserve >> 20),
            "free some space, or choose another --data-dir",
        );
    }
    if let Some(failure) = &disk.failure {
        return fatal("disk", format!("{fact}; the probe failed: {failure}"), "another --data-dir");
    }
    match (kind, disk.direct_io) {
        ("tmpfs" | "ramfs", _) => costly(
            "disk",
            format!("{fact}: stored in memory, so no data survives a reboot"),
            "choose a --data-dir on a disk, unless this is a test",
        ),
        ("nfs" | "nfs4" | "cifs" | "9p" | "fuseblk", _) => costly(
            "disk",
            format!("{fact}: a network or FUSE file system, where fsync may not be durable"),
            "choose a --data-dir on a local disk with ext4 or xfs",
        ),
        (_, Some(false)) => costly(
            "disk",
            format!(
                "{fact}: direct I/O is not supported, so data is cached twice and flushes stall"
            ),
            "choose a --data-dir on ext4 or xfs",
        ),
        ("btrfs" | "zfs" | "overlay", _) => costly(
            "disk",
            format!("{fact}: copy-on-write slows down every log write"),
            "choose a --data-dir on ext4 or xfs (in a container, use a volume)",
        ),
        _ => good("disk", format!("{fact}, direct I/O")),
    }
}

fn check_disk_speed(disk: &DiskProfile) -> Finding {
    let (Some(write), Some(read)) = (disk.durable_write, disk.random_read) else {
        return costly("disk speed", "not measured", "");
    };
    let fact = format!(
        "a durable 4 KiB write takes {} us (p99 {} us), a random read {} us (p99 {} us)",
        write.p50_us, write.p99_us, read.p50_us, read.p99_us
    );
    if disk.rotational == Some(true) && read.p50_us > 2_000 {
        return costly(
            "disk speed",
            format!("{fact}: a rotational disk"),
            "use an SSD, preferably NVMe",
        );
    }
    if write.p50_us > 5_000 {
        return costly(
            "disk speed",
            format!("{fact}: every sync write has this latency"),
            "use a disk with a power-protected write cache, or --durability periodic for namespaces that \
             tolerate it",
        );
    }
    if write.p50_us < 15 && disk.direct_io == Some(true) {
        return costly(
            "disk speed",
            format!("{fact}: implausibly fast, so the storage layer may be ignoring syncs"),
            "check the cache mode of the virtual disk (not `unsafe`)",
        );
    }
    good("disk speed", fact)
}

fn check_clock(kernel: &Kernel) -> Finding {
    let source = if kernel.clock_source.is_empty() { "unknown" } else { &kernel.clock_source };
    let slow = !matches!(
        source,
        "tsc" | "kvm-clock" | "hyperv_clocksource_tsc_page" | "arch_sys_counter" | "unknown"
    );
    if slow {
        return costly(
            "clock",
            format!("source {source}: each clock read is a system call, about 1 us per request"),
            "use the tsc clock source, unless the kernel log reports it as unstable",
        );
    }
    match kernel.clock_synced {
        Some(false) => costly(
            "clock",
            format!("source {source}, not synchronised: last-write-wins depends on this clock"),
            "run chrony or systemd-timesyncd; nodes more than 500 ms apart refuse each other's \
             writes",
        ),
        _ => {
            let error = kernel.clock_error_max_us.unwrap_or(0) / 1000;
            good("clock", format!("source {source}, synchronised within {error} ms"))
        }
    }
}

/// Proposes a configuration for this host, only where it differs from the plain defaults or is
/// worth showing.
#[must_use]
pub fn propose(system: &SystemInfo) -> Vec<Choice> {
    let cores = system.host.cores_usable().len();
    let mut choices = vec![
        Choice {
            option: "shards",
            value: cores.min(SHARDS_MAX as usize).to_string(),
            reason: format!("one per usable core, at most {SHARDS_MAX}"),
        },
        Choice {
            option: "memory",
            value: format!("\"{}MiB\"", system.host.memory_proposed() >> 20),
            reason: match (system.host.memory_cgroup, system.host.memory_machine) {
                (Some(cgroup), Some(machine)) if cgroup < machine => {
                    "3/4 of the cgroup's limit".to_owned()
                }
                _ => "half of the machine's memory; raise it to 3/4 on a dedicated host".to_owned(),
            },
        },
    ];
    let mut add = |option, value: &str, reason: String| {
        choices.push(Choice { option, value: value.to_owned(), reason });
    };
    let quota_binds = system
        .host
        .cpu_quota_cores
        .is_some_and(|quota| quota < system.host.cores_allowed.len() as f64);
    if quota_binds {
        add("spin", "\"0s\"", "busy polling would count against the CPU quota".to_owned());
    }
    if let Some(write) = system.disk.durable_write
        && write.p50_us > 5_000
    {
        let rate = 1_000_000 / write.p50_us.max(1);
        let reason = format!(
            "stays `sync`, although a single writer is limited to about {rate} writes/s; `periodic` \
             acknowledges writes before they reach the disk"
        );
        add("durability", "\"sync\"", reason);
    }
    if system.disk.rotational == Some(true)
        && system.disk.random_read.is_some_and(|read| read.p50_us > 2_000)
    {
        add("block-size", "\"16KiB\"", "seeks cost more than larger reads on this disk".to_owned());
    }
    if let Some(total) = system.disk.total_bytes
        && total > 1 << 40
    {
        // Writes slow down at 16 times the reserve. That must not be later than the default of 2% of the disk.
        let reserve_gib = (total / 50).div_ceil(16 << 30).max(4);
        add(
            "disk-reserve",
            &format!("\"{reserve_gib}GiB\""),
            "a large disk needs room to compact large tables".to_owned(),
        );
        add("table-size", "\"256MiB\"", "fewer files for a large disk".to_owned());
    }
    choices
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk_profile::Times;

    fn system() -> SystemInfo {
        let fast = Times { count: 100, p50_us: 90, p99_us: 200, max_us: 300 };
        SystemInfo {
            host: Host {
                cores_allowed: vec![0, 1],
                memory_machine: Some(8 << 30),
                ..Host::default()
            },
            kernel: Kernel {
                release: "6.1.0-13-amd64".into(),
                ring: IoUring::Full,
                ring_disabled: Some(0),
                container: false,
                memlock: Some(8 << 20),
                open_files: Some(1024),
                open_files_hard: Some(1 << 20),
                numa: vec![vec![0, 1]],
                clock_source: "tsc".into(),
                clock_synced: Some(true),
                clock_error_max_us: Some(2000),
            },
            disk: DiskProfile {
                file_system: "ext4".into(),
                free_bytes: Some(100 << 30),
                total_bytes: Some(200 << 30),
                direct_io: Some(true),
                durable_write: Some(fast),
                random_read: Some(fast),
                ..DiskProfile::default()
            },
        }
    }

    fn finding(system: &SystemInfo, area: &str) -> Finding {
        let all = evaluate(system, 2, 12_000, 256 << 20);
        let found = all.into_iter().find(|finding| finding.area == area).unwrap();
        assert_eq!(found.grade == Grade::Good, found.remedy.is_empty(), "{found:?}");
        found
    }

    #[test]
    fn healthy_host_has_nothing_to_fix() {
        let all = evaluate(&system(), 2, 12_000, 256 << 20);
        assert!(all.iter().all(|finding| finding.grade == Grade::Good), "{all:#?}");
        let options: Vec<_> = propose(&system()).iter().map(|choice| choice.option).collect();
        assert_eq!(options, ["shards", "memory"]);
    }

    #[test]
    fn refused_io_uring_is_fatal_and_names_the_remedy() {
        for (ring, disabled, container, word) in [
            (IoUring::Denied, Some(0), true, "seccomp"),
            (IoUring::Absent, None, true, "seccomp"),
            (IoUring::Denied, Some(2), false, "sysctl"),
            (IoUring::Denied, Some(1), false, "io_uring_group"),
            (IoUring::Denied, Some(0), false, "SystemCallFilter"),
            (IoUring::NoMemory, Some(0), false, "memlock"),
        ] {
            let mut system = system();
            system.kernel.ring = ring;
            system.kernel.ring_disabled = disabled;
            system.kernel.container = container;
            let found = finding(&system, "io_uring");
            assert_eq!(found.grade, Grade::Fatal);
            assert!(found.remedy.contains(word), "{found:?}");
        }
    }

    #[test]
    fn host_problems_get_the_correct_severity() {
        type Fault = fn(&mut SystemInfo);
        let faults: [(&str, Grade, Fault); 13] = [
            ("kernel", Grade::Fatal, |f| f.kernel.ring = IoUring::Plain),
            ("kernel", Grade::Fatal, |f| f.kernel.ring = IoUring::Lacking("linkat".into())),
            ("memlock", Grade::Fatal, |f| f.kernel.memlock = Some(64 << 10)),
            ("descriptors", Grade::Costly, |f| f.kernel.open_files_hard = Some(4096)),
            ("descriptors", Grade::Fatal, |f| f.kernel.open_files_hard = Some(40)),
            ("cores", Grade::Costly, |f| f.host.cpu_quota_cores = Some(0.5)),
            ("memory", Grade::Fatal, |f| f.host.memory_cgroup = Some(32 << 20)),
            ("numa", Grade::Good, |f| f.kernel.numa = vec![vec![0], vec![1]]),
            ("disk", Grade::Fatal, |f| f.disk.free_bytes = Some(100 << 20)),
            ("disk", Grade::Costly, |f| f.disk.direct_io = Some(false)),
            ("disk", Grade::Costly, |f| f.disk.file_system = "tmpfs".into()),
            ("disk speed", Grade::Costly, |f| f.disk.durable_write.as_mut().unwrap().p50_us = 9000),
            ("clock", Grade::Costly, |f| f.kernel.clock_synced = Some(false)),
        ];
        for (area, grade, fault) in faults {
            let mut system = system();
            fault(&mut system);
            assert_eq!(finding(&system, area).grade, grade, "{area}");
        }
    }

    #[test]
    fn kernel_check_tests_io_uring_support_not_version() {
        let mut system = system();
        system.kernel.release = "5.14.0-503.el9.x86_64".into();
        assert_eq!(finding(&system, "kernel").grade, Grade::Good);
        system.kernel.release = "6.12.0".into();
        system.kernel.ring = IoUring::Plain;
        assert!(finding(&system, "kernel").remedy.contains("6.1 or later"));
    }

    #[test]
    fn proposal_for_a_large_host_keeps_the_limits_of_a_node() {
        let mut system = system();
        system.host.cores_allowed = (0..384).collect();
        for (disk_tib, reserve) in [(2, "\"4GiB\""), (60, "\"77GiB\"")] {
            system.disk.total_bytes = Some(disk_tib << 40);
            let choices = propose(&system);
            let value = |option| &choices.iter().find(|it| it.option == option).unwrap().value;
            assert_eq!(value("shards"), "256");
            assert_eq!(value("disk-reserve"), reserve);
        }
    }

    #[test]
    fn cpu_quota_disables_spinning() {
        let mut system = system();
        system.host.cpu_quota_cores = Some(1.0);
        let choices = propose(&system);
        assert!(choices.iter().any(|choice| choice.option == "spin" && choice.value == "\"0s\""));
        assert_eq!(choices[0].value, "1");
    }
}
