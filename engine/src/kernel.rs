//! io_uring features that the kernel must support: one list for the node's start and for `annulus
//! doctor`.
//!
//! Invariant: a kernel is judged by probing it, never by its release. Distributions backport
//! io_uring features to old kernels, and disable parts of new ones.
//!
//! Numbers are those of Linux' `include/uapi/linux/io_uring.h`; a test in `driver/uring.rs` checks
//! that they are the ones it sends.

/// The first release that has everything; for messages only.
pub const KERNEL_MIN: &str = "6.1";

/// Most operations that one probe of the kernel covers.
pub const OPERATIONS_MAX: usize = 256;

/// Operations that a shard requires, by number and name. Those with a fallback are not included.
pub const OPERATIONS: [(u8, &str); 16] = [
    (3, "fsync"),
    (6, "poll"),
    (11, "timeout"),
    (13, "accept"),
    (14, "cancel"),
    (16, "connect"),
    (17, "fallocate"),
    (18, "openat"),
    (19, "close"),
    (22, "read"),
    (23, "write"),
    (26, "send"),
    (27, "recv"),
    (35, "renameat"),
    (36, "unlinkat"),
    (39, "linkat"),
];

/// The missing operations as one text; `None` if all are supported.
pub fn missing(is_supported: impl Fn(u8) -> bool) -> Option<String> {
    let missing = OPERATIONS.iter().filter(|(number, _)| !is_supported(*number));
    let names: Vec<&str> = missing.map(|(_, name)| *name).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_kernel_operations_are_listed() {
        assert_eq!(missing(|_| true), None);
        assert_eq!(missing(|number| number != 39 && number != 3).unwrap(), "fsync, linkat");
    }
}
