//! Turns the keys of a load into ordered items: of Annulus, or members of Redis sorted sets for comparison.
//!
//! Invariant: consecutive key numbers are consecutive items of one group, and an item is the key itself.

use crate::keys::write_key;
use crate::resp::{bulk, parse};
use crate::target::{InOrder, Reply, Target, Write, append};

/// Bytes of a group's name.
const GROUP_SIZE: usize = 12;

/// How keys become items, and reads become range reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ItemLayout {
    /// Items of each group.
    pub(crate) group_items: u64,
    /// If set, each read is a range read of this many items that begins at its key.
    pub(crate) page: Option<u32>,
    /// Whether range reads go towards lesser items.
    pub(crate) is_reverse: bool,
}

impl ItemLayout {
    /// The group of a key from [`write_key`].
    pub(crate) fn group_of(&self, key: &[u8]) -> Vec<u8> {
        let digits = key.iter().filter(|byte| byte.is_ascii_digit());
        let id =
            digits.fold(0u64, |id, digit| id.wrapping_mul(10).wrapping_add((digit - b'0').into()));
        let mut group = Vec::new();
        write_key(id / self.group_items, GROUP_SIZE, &mut group);
        group
    }
}

/// A Redis connection on which a group is a sorted set. All scores are 0, and a member is a key and its value.
#[derive(Debug)]
pub(crate) struct SortedSets {
    layout: ItemLayout,
    waiting: InOrder,
}

impl SortedSets {
    pub(crate) fn new(layout: ItemLayout) -> SortedSets {
        SortedSets { layout, waiting: InOrder::default() }
    }

    fn send(&mut self, id: u32, words: &[&[u8]], out: &mut Vec<u8>) {
        self.waiting.push(id);
        append(out, format_args!("*{}\r\n", words.len()));
        words.iter().for_each(|word| bulk(out, word));
    }
}

impl Target for SortedSets {
    fn start(&mut self, _out: &mut Vec<u8>) {}

    fn ready(&self) -> bool {
        true
    }

    fn get(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) {
        self.scan(id, key, self.layout.page.unwrap_or(1), out);
    }

    fn ping(&mut self, id: u32, out: &mut Vec<u8>) {
        self.send(id, &[b"PING"], out);
    }

    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>) {
        let member = [write.key, b":", write.value].concat();
        self.send(id, &[b"ZADD", &self.layout.group_of(write.key), b"0", &member], out);
    }

    fn scan(&mut self, id: u32, key: &[u8], count: u32, out: &mut Vec<u8>) -> bool {
        // `;` follows `:`, so this bound is above every member of the key.
        let (command, start, end): (&[u8], _, &[u8]) = match self.layout.is_reverse {
            true => (b"ZREVRANGEBYLEX", [b"[", key, b";"].concat(), b"-"),
            false => (b"ZRANGEBYLEX", [b"[", key].concat(), b"+"),
        };
        let (group, count) = (self.layout.group_of(key), count.to_string());
        self.send(id, &[command, &group, &start, end, b"LIMIT", b"0", count.as_bytes()], out);
        true
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        self.waiting.receive(bytes, parse, done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorted_set_page_is_requested_and_counted_in_pieces() {
        let layout = ItemLayout { group_items: 1000, page: Some(2), is_reverse: false };
        let (mut target, mut out, mut counts) = (SortedSets::new(layout), Vec::new(), Vec::new());
        target.get(7, b"k000012345", &mut out);
        let request = String::from_utf8(out.clone()).unwrap();
        assert!(
            request.contains("ZRANGEBYLEX\r\n$12\r\nk00000000012\r\n$11\r\n[k000012345"),
            "{request}"
        );
        for byte in b"*2\r\n$1\r\na\r\n$2\r\nbc\r\n" {
            let mut done =
                |id, reply: Reply<'_>| counts.push((id, matches!(reply, Reply::Scanned(2))));
            target.receive(&[*byte], &mut out, &mut done).unwrap();
        }
        assert_eq!(counts, [(7, true)]);
    }
}
