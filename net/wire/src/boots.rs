//! Boots of nodes: they distinguish a node's data directory from a copy of it.
//!
//! A directory lists the boots of its node, each with a random number, and where the log of each
//! shard ended when the next boot opened it. Members remember the last boot that a node has sent
//! them, and how far its log was durable by then. A directory that lists this boot, with a log of
//! at least that length, continues from it. Any other is an outdated copy (a snapshot, a backup,
//! the clone of a volume), or one that has been used elsewhere since.
//!
//! Invariant: a node that restarts from its own disk is never taken for a copy, because it sends
//! nothing that a crash could undo. Pure. On the write path: one comparison per connection, none
//! per message.

use std::collections::BTreeMap;

use annulus_model::OriginId;

use super::codec::{Malformed, Reader, Write};
use super::peer::PeerRefusal;

#[doc(hidden)]
pub use crate::compat::boots::*;

/// Maximum boots in a list; the oldest ones are dropped.
pub const BOOTS_MAX: usize = 32;

/// End of the log of a boot that was not followed by another.
pub const LOG_OPEN: u64 = u64::MAX;

/// One start of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Boot {
    /// The boot epoch: how often the node had started; greater in each later boot.
    pub epoch: u64,
    /// Random; 0 for a release that does not generate one.
    pub number: u64,
}

/// A boot, and where the log of a shard ended when the next one opened it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedBoot {
    /// The boot.
    pub boot: Boot,
    /// The last record, [`LOG_OPEN`] if it is not known.
    pub log_end: u64,
}

/// The boots of a directory as one of its shards lists them, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootList(Vec<ListedBoot>);

impl BootList {
    /// The boots, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &ListedBoot> {
        self.0.iter()
    }

    /// The last boot: that of the process that sends the list.
    #[must_use]
    pub fn present(&self) -> Option<Boot> {
        self.0.last().map(|listed| listed.boot)
    }

    /// Records where the log of the last boot ended when it was opened again. Only the first call
    /// for a boot counts: what later starts append before they are members is ignored.
    pub fn end_last(&mut self, log_end: u64) {
        if let Some(last) = self.0.last_mut().filter(|last| last.log_end == LOG_OPEN) {
            last.log_end = log_end;
        }
    }

    /// Adds a boot.
    pub fn begin(&mut self, boot: Boot) {
        self.add(ListedBoot { boot, log_end: LOG_OPEN });
    }

    /// Adds a boot that may have ended.
    pub fn add(&mut self, listed: ListedBoot) {
        self.0.push(listed);
        let forgotten = self.0.len().saturating_sub(BOOTS_MAX);
        self.0.drain(..forgotten);
    }

    /// Whether the directory continues from the state in which its node was last seen. A boot older
    /// than all listed ones was in another directory, which was lost, or has been dropped from the
    /// list.
    #[must_use]
    pub fn follows(&self, seen: &LastSeen) -> bool {
        match self.0.iter().rev().find(|listed| listed.boot == seen.boot) {
            Some(listed) => seen.log_end <= listed.log_end,
            None => self.0.first().is_none_or(|first| seen.boot.epoch < first.boot.epoch),
        }
    }

    /// Appends the list: a count (1), and for each boot epoch, number and end of the log (8 each).
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(u8::try_from(self.0.len()).expect("a few boots"));
        for ListedBoot { boot, log_end } in &self.0 {
            [boot.epoch, boot.number, *log_end].into_iter().for_each(|field| out.put_u64(field));
        }
    }

    /// Reads the list.
    ///
    /// # Errors
    /// [`Malformed`]; the first rule broken.
    pub fn decode(reader: &mut Reader<'_>) -> Result<BootList, Malformed> {
        let count = usize::from(reader.u8()?);
        if count > BOOTS_MAX {
            return Err(Malformed("too many boots"));
        }
        let mut list = BootList::default();
        for _ in 0..count {
            let boot = Boot { epoch: reader.u64()?, number: reader.u64()? };
            if list.present().is_some_and(|before| before.epoch >= boot.epoch) {
                return Err(Malformed("boots are out of order"));
            }
            list.0.push(ListedBoot { boot, log_end: reader.u64()? });
        }
        Ok(list)
    }
}

/// What is remembered of a shard of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastSeen {
    /// The last boot that it has sent.
    pub boot: Boot,
    /// The record up to which its log was durable then.
    pub log_end: u64,
}

/// A process of another node that is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connected {
    /// Its boot.
    pub boot: Boot,
    /// Time since the last bytes from it, in milliseconds.
    pub silent_ms: u32,
}

/// What a shard knows about boots: those of its own directory, and those seen of other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootInfo {
    /// Boots of its own directory; empty where copies are not detected.
    pub own: BootList,
    /// Last state seen of the shards of other nodes.
    pub last_seen: BTreeMap<(OriginId, u32), LastSeen>,
    /// Nodes that are connected.
    pub connected: BTreeMap<OriginId, Connected>,
}

impl BootInfo {
    /// Records the state seen of a shard of another node. Returns whether its boot is new.
    pub fn note_seen(&mut self, node: OriginId, shard: u32, seen: LastSeen) -> bool {
        match self.last_seen.get_mut(&(node, shard)) {
            Some(known) if known.boot == seen.boot => {
                known.log_end = known.log_end.max(seen.log_end);
                false
            }
            Some(known) if known.boot.epoch > seen.boot.epoch => false,
            _ => {
                self.last_seen.insert((node, shard), seen);
                true
            }
        }
    }

    /// All that a handshake with one shard of another node needs. `stored` is the state of that
    /// shard in a table that the owner keeps elsewhere.
    #[doc(hidden)]
    #[must_use]
    pub fn about(&self, node: OriginId, shard: u32, stored: Option<LastSeen>) -> BootInfo {
        let mut info = BootInfo { own: self.own.clone(), ..BootInfo::default() };
        info.connected.extend(self.connected.get_key_value(&node));
        for seen in stored.iter().chain(self.last_seen.get(&(node, shard))) {
            info.note_seen(node, shard, *seen);
        }
        info
    }

    /// Checks the boots that a shard of another node has sent.
    ///
    /// # Errors
    /// `Copy`: its directory is a copy; `Running`: another process of the node is connected.
    pub fn check(&self, node: OriginId, shard: u32, shown: &BootList) -> Result<(), PeerRefusal> {
        let Some(present) = shown.present() else { return Ok(()) };
        if self.last_seen.get(&(node, shard)).is_some_and(|seen| !shown.follows(seen)) {
            return Err(PeerRefusal::Copy);
        }
        match self.connected.get(&node) {
            Some(other) if other.boot != present => Err(PeerRefusal::Running),
            _ => Ok(()),
        }
    }

    /// The report that is sent to a shard of another node when it connects.
    #[must_use]
    pub fn report(&self, node: OriginId, shard: u32) -> BootReport {
        BootReport {
            own: self.own.clone(),
            last_seen: self.last_seen.get(&(node, shard)).copied(),
            connected: self.connected.get(&node).copied(),
        }
    }
}

/// What a listener reports of boots in its PEER_WELCOME, so that the dialling node can detect that
/// its own directory is a copy before it sends anything else.
///
/// | size | field     | meaning                                                                     |
/// |------|-----------|-----------------------------------------------------------------------------|
/// |      | own       | the boots of the listener's directory                                       |
/// | 1    | has_seen  | 1: the next three follow                                                    |
/// | 24   | last_seen | epoch, number, end of the log (8 each) of the dialling shard, as last seen  |
/// | 1    | is_there  | 1: the next three follow                                                    |
/// | 20   | connected | epoch, number (8 each), silent for ms (4) of a process of the dialling node |
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each field is documented in the table")]
pub struct BootReport {
    pub own: BootList,
    pub last_seen: Option<LastSeen>,
    pub connected: Option<Connected>,
}

impl BootReport {
    /// Appends the report.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.own.encode(out);
        out.put_u8(u8::from(self.last_seen.is_some()));
        if let Some(LastSeen { boot, log_end }) = self.last_seen {
            [boot.epoch, boot.number, log_end].into_iter().for_each(|field| out.put_u64(field));
        }
        out.put_u8(u8::from(self.connected.is_some()));
        if let Some(Connected { boot, silent_ms }) = self.connected {
            out.put_u64(boot.epoch);
            out.put_u64(boot.number);
            out.put_u32(silent_ms);
        }
    }

    /// Reads the report; nothing may follow.
    ///
    /// # Errors
    /// [`Malformed`]; the first rule broken.
    pub fn decode(body: &[u8]) -> Result<BootReport, Malformed> {
        let mut reader = Reader::new(body);
        let own = BootList::decode(&mut reader)?;
        let boot = |reader: &mut Reader<'_>| -> Result<Boot, Malformed> {
            Ok(Boot { epoch: reader.u64()?, number: reader.u64()? })
        };
        let is_there = |reader: &mut Reader<'_>| match reader.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed("invalid presence flag")),
        };
        let last_seen = match is_there(&mut reader)? {
            true => Some(LastSeen { boot: boot(&mut reader)?, log_end: reader.u64()? }),
            false => None,
        };
        let connected = match is_there(&mut reader)? {
            true => Some(Connected { boot: boot(&mut reader)?, silent_ms: reader.u32()? }),
            false => None,
        };
        reader.finish()?;
        Ok(BootReport { own, last_seen, connected })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: OriginId = OriginId(2);

    fn boot(epoch: u64, number: u64) -> Boot {
        Boot { epoch, number }
    }

    fn seen(epoch: u64, number: u64, log_end: u64) -> LastSeen {
        LastSeen { boot: boot(epoch, number), log_end }
    }

    /// A directory whose log ends with this record when its node starts for the `epoch`th time.
    fn start(list: &BootList, epoch: u64, number: u64, log_end: u64) -> BootList {
        let mut list = list.clone();
        list.end_last(log_end);
        list.begin(boot(epoch, number));
        list
    }

    #[test]
    fn restarted_node_is_distinguished_from_every_kind_of_copy() {
        let first = start(&BootList::default(), 10, 501, 0);
        // Durable up to 70 when it was last seen; a crash cannot undo that.
        let reported = seen(10, 501, 70);
        assert!(
            start(&first, 11, 502, 70).follows(&reported)
                && start(&first, 11, 502, 75).follows(&reported)
        );
        assert!(first.follows(&reported), "the same process, connected again");
        // A copy made within the boot, when the log ended earlier.
        assert!(!start(&first, 11, 777, 69).follows(&reported));
        // The node has started again since the copy was made, whatever either has written.
        let second = seen(11, 502, 71);
        for log_end in [69, 71, 1_000] {
            let copy = start(&first, 11, 777, log_end);
            // Also a copy that was used elsewhere, and a copy of that one.
            let used = start(&copy, 12, 778, log_end + 100);
            assert!(!copy.follows(&second) && !used.follows(&second));
        }
        // A copy that was started repeatedly, which made its log longer.
        let mut refused = first.clone();
        refused.end_last(69);
        assert!(!start(&refused, 15, 779, 90).follows(&reported));
    }

    #[test]
    fn replacement_directory_and_forgotten_boot_are_not_copies() {
        let new = start(&BootList::default(), 1_000, 9, 0);
        assert!(new.follows(&seen(999, 5, 7)) && !new.follows(&seen(1_000, 5, 7)));
        assert!(!start(&BootList::default(), 998, 4, 0).follows(&seen(999, 5, 7)));
        let often =
            (1..=100).fold(BootList::default(), |list, epoch| start(&list, epoch, epoch, 5));
        assert_eq!(often.iter().count(), BOOTS_MAX);
        assert!(often.follows(&seen(3, 3, 1)) && often.follows(&seen(90, 90, 5)));
        assert!(!often.follows(&seen(90, 91, 5)) && !often.follows(&seen(90, 90, 6)));
    }

    #[test]
    fn connected_process_cannot_be_displaced() {
        let list = start(&BootList::default(), 10, 501, 0);
        let mut info = BootInfo::default();
        assert!(
            info.note_seen(NODE, 0, seen(10, 501, 3)) && !info.note_seen(NODE, 0, seen(10, 501, 9))
        );
        assert_eq!(info.last_seen[&(NODE, 0)].log_end, 9);
        assert!(!info.note_seen(NODE, 0, seen(9, 1, 99)), "what comes late changes nothing");
        info.connected.insert(NODE, Connected { boot: boot(10, 501), silent_ms: 0 });
        assert_eq!(info.check(NODE, 0, &list), Ok(()));
        // An exact copy: detected only because the node is running.
        let copy = start(&list, 11, 777, 9);
        assert_eq!(info.check(NODE, 0, &copy), Err(PeerRefusal::Running));
        info.connected.clear();
        assert_eq!(info.check(NODE, 0, &copy), Ok(()), "the directory was moved");
        assert_eq!(info.check(NODE, 0, &start(&list, 11, 777, 8)), Err(PeerRefusal::Copy));
    }

    #[test]
    fn handshake_uses_the_later_of_the_stored_and_the_recent_state() {
        let (mut info, recent) = (BootInfo::default(), seen(10, 501, 9));
        info.note_seen(NODE, 0, recent);
        let used = |shard, stored| info.about(NODE, shard, stored).report(NODE, shard).last_seen;
        for earlier in [None, Some(seen(10, 501, 3)), Some(seen(9, 1, 99))] {
            assert_eq!((used(0, earlier), used(1, earlier)), (Some(recent), earlier));
        }
        for later in [Some(seen(10, 501, 12)), Some(seen(11, 502, 0))] {
            assert_eq!(used(0, later), later);
        }
    }

    #[test]
    fn report_round_trips_and_invalid_bytes_are_refused() {
        let mut info =
            BootInfo { own: start(&BootList::default(), 1, 2, 3), ..BootInfo::default() };
        for _ in 0..2 {
            let mut bytes = Vec::new();
            info.report(NODE, 0).encode(&mut bytes);
            assert_eq!(BootReport::decode(&bytes), Ok(info.report(NODE, 0)));
            assert!((0..bytes.len()).all(|size| BootReport::decode(&bytes[..size]).is_err()));
            assert!(BootReport::decode(&[&bytes[..], &[0]].concat()).is_err());
            info.note_seen(NODE, 0, seen(4, 5, 6));
            info.connected.insert(NODE, Connected { boot: boot(7, 8), silent_ms: 9 });
        }
        let mut unordered = Vec::new();
        BootList(vec![ListedBoot { boot: boot(1, 1), log_end: 0 }; 2]).encode(&mut unordered);
        assert!(BootList::decode(&mut Reader::new(&unordered)).is_err());
    }
}
