//! Reads a node's table although its drive cannot read some sectors.
//!
//! Invariant: an unreadable page becomes zeros, which fail the checksums of its blocks. The backup then treats it like any
//! other damage. No other error is hidden.

use std::cell::Cell;
use std::ops::Range;

use super::compat::is_read_error;

/// Bytes that a bad sector makes unreadable: one page of the node's page cache.
const PAGE_SIZE: u32 = 4 << 10;
/// Bad pages of a table that are located one by one. Each can take the drive seconds, so later reads fail as a whole.
const BAD_PAGES_MAX: u32 = 64;

/// Counts the unreadable pages of one table.
#[derive(Default)]
pub(super) struct BadPages(Cell<u32>);

impl BadPages {
    /// Reads `size` bytes. `fetch` takes an offset and a size.
    pub(super) async fn read_around<E: std::fmt::Display>(
        &self,
        offset: u64,
        size: u32,
        fetch: impl AsyncFn(u64, u32) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        match fetch(offset, size).await {
            Err(error) if is_read_error(&error) => {}
            fetched => return fetched,
        }
        let mut bytes = Vec::new();
        for (offset, size) in divide(offset..offset + u64::from(size), PAGE_SIZE) {
            if self.0.get() < BAD_PAGES_MAX {
                match fetch(offset, size).await {
                    Err(error) if is_read_error(&error) => self.0.set(self.0.get() + 1),
                    page => {
                        bytes.extend(page?);
                        continue;
                    }
                }
            }
            bytes.resize(bytes.len() + size as usize, 0);
        }
        Ok(bytes)
    }
}

/// The offsets and sizes of the parts of a range, which end at multiples of `size_max`.
pub(super) fn divide(range: Range<u64>, size_max: u32) -> impl Iterator<Item = (u64, u32)> {
    let end_of = move |offset: u64| (offset + 1).next_multiple_of(size_max.into()).min(range.end);
    let offsets = std::iter::successors(Some(range.start), move |offset| Some(end_of(*offset)));
    let offsets = offsets.take_while(move |offset| *offset < range.end);
    offsets.map(move |it| (it, u32::try_from(end_of(it) - it).expect("at most `size_max`")))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::testing::run;

    #[test]
    fn only_pages_with_bad_sectors_become_zeros() {
        let requests = Cell::new(0);
        let read = |bad: Range<u64>, code| {
            let fetch = async |offset, size: u32| {
                requests.set(requests.get() + 1);
                match offset < bad.end && bad.start < offset + u64::from(size) {
                    true => Err(io::Error::from_raw_os_error(code)),
                    false => Ok(vec![1; size as usize]),
                }
            };
            run(BadPages::default().read_around(512, 1 << 20, fetch))
        };
        let mut expected = vec![1; 1 << 20];
        expected[8192 - 512..12288 - 512].fill(0);
        assert!(read(9000..9001, libc::EIO).unwrap() == expected);
        read(9000..9001, libc::ENOENT).unwrap_err();
        requests.set(0);
        assert!(read(0..u64::MAX, libc::EIO).unwrap() == vec![0; 1 << 20]);
        assert_eq!(requests.get(), 1 + BAD_PAGES_MAX);
    }
}
