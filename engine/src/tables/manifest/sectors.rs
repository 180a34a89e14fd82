//! Reads a manifest file: assembles its edits from their sectors, and classifies what is wrong.
//!
//! Invariant: the result depends only on the file's bytes, never on the alignment of the device.

use std::collections::BTreeMap;
use std::path::Path;

use super::{MAGIC, Owner, PAYLOAD, Replay, SECTOR, extent, file_salt};
use crate::checksum;
use crate::disk::File;
use crate::error::{Error, Result};
use crate::tables::edit::TableSetEdit;
use crate::tables::layout::Layout;

/// Maximum length of a manifest: 16 million tables.
const FILE_SIZE_MAX: u64 = 8 << 30;
const READ_SIZE: usize = 1 << 20;
/// The alignments with which a file may have been written.
const ALIGNMENTS: [usize; 4] = [512, 1024, 2048, 4096];

/// Where an edit is in its file.
#[derive(Clone, Copy)]
pub(super) struct EditSpan {
    pub(super) start: u64,
    /// End of the second copy.
    end: u64,
    pub(super) padded_end: u64,
}

/// What is left of a manifest in which later edits have overwritten earlier ones.
pub(in crate::tables) struct Remains {
    /// The edits before the first lost one; the first contains the full state.
    pub(in crate::tables) before: Vec<TableSetEdit>,
    /// The edits that are left between the first and the last lost one.
    pub(in crate::tables) between: Vec<TableSetEdit>,
    /// The edits after the last lost one.
    pub(in crate::tables) after: Vec<TableSetEdit>,
}

/// An edit being assembled from its sectors.
struct Assembly {
    /// The lowest and the highest offset at which a copy begins, according to the valid sectors.
    copies: [u64; 2],
    size: usize,
    parts: BTreeMap<usize, [u8; PAYLOAD]>,
}

impl Assembly {
    fn is_complete(&self) -> bool {
        self.parts.len() == self.size.div_ceil(PAYLOAD)
    }

    /// Bytes of one copy in the file.
    fn copy_size(&self) -> u64 {
        (self.size.div_ceil(PAYLOAD) * SECTOR) as u64
    }

    fn bytes(&self) -> Vec<u8> {
        let mut bytes: Vec<u8> = self.parts.values().flatten().copied().collect();
        bytes.truncate(self.size);
        bytes
    }
}

/// All sectors of a file, by edit.
pub(super) struct Sectors {
    salt: u64,
    len: u64,
    assemblies: BTreeMap<u64, Assembly>,
    damaged: Vec<u64>,
}

impl Sectors {
    pub(super) async fn read<F: File>(
        file: &F,
        path: &Path,
        owner: Owner,
        id: u64,
    ) -> Result<Sectors> {
        let len = file.len().await?;
        if len > FILE_SIZE_MAX {
            let what = "the manifest exceeds the maximum size";
            return Err(Error::corrupt(path, FILE_SIZE_MAX, what));
        }
        let salt = file_salt(owner.cluster, owner.shard, id);
        let mut sectors = Sectors { salt, len, assemblies: BTreeMap::new(), damaged: Vec::new() };
        for offset in (0..len).step_by(READ_SIZE) {
            let bytes = file.read_at(offset, READ_SIZE).await?;
            for (at, sector) in (offset..).step_by(SECTOR).zip(bytes.chunks(SECTOR)) {
                if sector.iter().any(|&byte| byte != 0) && sectors.take(at, sector).is_none() {
                    sectors.damaged.push(at);
                }
            }
        }
        Ok(sectors)
    }

    /// Adds a sector to its edit; `None` when it is damaged.
    fn take(&mut self, offset: u64, sector: &[u8]) -> Option<()> {
        let sector: &[u8; SECTOR] = sector.try_into().ok()?;
        let u32_at = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| sector[at + byte]));
        if u32_at(0) != checksum::salted(self.salt, offset, &sector[4..]) || sector[4..8] != MAGIC {
            return None;
        }
        let sequence = u64::from(u32_at(8)) | u64::from(u32_at(12)) << 32;
        let size = usize::try_from(u32_at(16)).ok()?;
        let part = usize::try_from(u32_at(20)).ok()?;
        let copy = offset.checked_sub((part * SECTOR) as u64)?;
        let new = || Assembly { copies: [copy; 2], size, parts: BTreeMap::new() };
        let assembly = self.assemblies.entry(sequence).or_insert_with(new);
        if assembly.size != size || part >= size.div_ceil(PAYLOAD) {
            return None;
        }
        assembly.copies = [assembly.copies[0].min(copy), assembly.copies[1].max(copy)];
        let payload = sector.last_chunk::<PAYLOAD>().expect("a sector is longer than its payload");
        assembly.parts.entry(part).or_insert(*payload);
        Some(())
    }

    /// The edits up to the first that is missing or incomplete.
    fn prefix(&self) -> impl Iterator<Item = (u64, &Assembly)> {
        let first = self.assemblies.keys().next().copied().unwrap_or(0);
        let expected = self.assemblies.iter().zip(first..=u64::MAX);
        expected
            .take_while(|((number, assembly), expected)| {
                *number == expected && assembly.is_complete()
            })
            .map(|((number, assembly), _)| (*number, assembly))
    }

    /// The span of the last edit of the prefix, if all its edits are where a writer with this
    /// alignment puts them.
    pub(super) fn last_span(&self, alignment: usize) -> Option<EditSpan> {
        let mut span: Option<EditSpan> = None;
        for (_, assembly) in self.prefix() {
            let (start, copy_size) = (span.map_or(0, |it| it.padded_end), assembly.copy_size());
            if assembly.copies.iter().any(|copy| ![start, start + copy_size].contains(copy)) {
                return None;
            }
            let padded_end = start + extent(assembly.size, alignment) as u64;
            span = Some(EditSpan { start, end: start + 2 * copy_size, padded_end });
        }
        span
    }

    pub(super) fn replay(&self, path: &Path) -> Result<Replay> {
        let corrupt = |offset, what: String| Error::corrupt(path, offset, what);
        let mut layout = Layout::default();
        let mut edits = Vec::new();
        let (mut end, mut sequence, mut whole_size) = (0, 0, 0);
        for (number, assembly) in self.prefix() {
            let offset = assembly.copies[0];
            let edit =
                TableSetEdit::decode(&assembly.bytes()).map_err(|what| corrupt(offset, what))?;
            if edit.whole != edits.is_empty() {
                let what = "the file does not begin with a full snapshot of the state";
                return Err(corrupt(offset, what.to_owned()));
            }
            layout = layout.edited(&edit).map_err(|error| corrupt(offset, error.to_string()))?;
            if edit.whole {
                whole_size = assembly.size;
            }
            edits.push((offset, edit));
            (end, sequence) = (offset + 2 * assembly.copy_size(), number + 1);
        }
        let spans = ALIGNMENTS.map(|alignment| self.last_span(alignment));
        let end = spans.iter().flatten().next().map_or(end, |span| span.end);
        // Only the edit after the prefix may be torn.
        let torn = self.assemblies.len() > edits.len();
        let last = self.assemblies.keys().next_back().copied();
        if torn && !edits.is_empty() && last != Some(sequence) {
            let what = format!("edit {sequence} is missing, later ones follow");
            return Err(if self.is_overwritten() {
                let remedy = "an earlier release overwrote it after the sector size had changed; \
                              start the node with this release to repair the file";
                Error::Corrupt { path: path.to_owned(), offset: end, what, remedy }
            } else {
                corrupt(end, what)
            });
        }
        let is_padding = |offset| {
            spans.iter().flatten().any(|span| (offset + 1..=self.len).contains(&span.padded_end))
        };
        match self.damaged[self.damaged.partition_point(|&offset| offset < end)..] {
            [] => {}
            // An edit has at least two sectors.
            [offset] if !torn && is_padding(offset) => {}
            [offset, ..] => {
                let what = "a sector is damaged, and its copy is missing";
                return Err(corrupt(offset, what.to_owned()));
            }
        }
        if edits.is_empty() {
            let what = "no complete edit; the file is truncated or was never finished";
            return Err(corrupt(0, what.to_owned()));
        }
        Ok(Replay { layout, edits, repaired: self.damaged.len(), torn, sequence, whole_size })
    }

    /// Whether later edits are in the place of earlier ones, and nothing else is wrong. Damage on the
    /// device moves no edit.
    fn is_overwritten(&self) -> bool {
        let all = || self.assemblies.values();
        let mut pairs = all().zip(all().skip(1));
        let overlaps = pairs.any(|(old, new)| new.copies[0] < old.copies[1] + old.copy_size());
        // The lost edits may have left no sector: the first of them followed a padded edit.
        let displaces = || {
            let (Some(span), Some((last, _))) = (self.last_span(4096), self.prefix().last()) else {
                return false;
            };
            let mut later = self.assemblies.range(last.saturating_add(2)..);
            later.any(|(_, assembly)| assembly.copies[0] <= span.padded_end)
        };
        self.damaged.is_empty() && (overlaps || displaces())
    }

    /// The edits that are left, if some were lost by being overwritten.
    pub(super) fn remains(&self) -> Option<Remains> {
        let (last_intact, _) = self.prefix().last()?;
        let (&last, newest) = self.assemblies.last_key_value()?;
        // An incomplete newest edit is torn, and was never acknowledged.
        let last = if newest.is_complete() { last } else { last - 1 };
        let is_complete =
            |number: &u64| self.assemblies.get(number).is_some_and(Assembly::is_complete);
        let last_lost = (last_intact + 1..=last).rev().find(|number| !is_complete(number))?;
        let edits = |numbers: std::ops::Range<u64>| {
            let left = self.assemblies.range(numbers).filter(|(_, it)| it.is_complete());
            left.map(|(_, assembly)| TableSetEdit::decode(&assembly.bytes()).ok())
                .collect::<Option<Vec<_>>>()
        };
        let remains = Remains {
            before: edits(0..last_intact + 1)?,
            between: edits(last_intact + 1..last_lost)?,
            after: edits(last_lost..last + 1)?,
        };
        (remains.before[0].whole && self.is_overwritten()).then_some(remains)
    }
}
