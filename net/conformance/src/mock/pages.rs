//! The pages of scans and range reads. A page examines only a few keys, so a run of tombstones makes it empty.

use annulus_model::items::{Direction, split_item_key};
use annulus_model::{NamespaceId, Token};
use annulus_wire::codec::{Write as _, size_u16, size_u32};
use annulus_wire::scan::{KEYS_ONLY, READS, Scan, TOMBSTONES};
use annulus_wire::{Status, Version};

use crate::mock::store::{Answer, Record, Store, Wanted};

/// The most keys that a page examines.
pub(crate) const PAGE_KEYS: usize = 3;

/// A record with its token and key.
pub(crate) type Row<'a> = (&'a (Token, Vec<u8>), &'a Record);

/// The first token of the upper half of a namespace. Pages end there, as they do between two shards.
pub(crate) fn middle(namespace: NamespaceId) -> Token {
    Token(namespace.placement_group().range().first.0 + (1 << 60))
}

pub(crate) fn serve(store: &Store, scan: &Scan<'_>) -> Answer {
    let Some(records) = store.records(scan.namespace) else { return Status::NO_NAMESPACE.into() };
    let mut boundary = None;
    let mut rows: Vec<Row<'_>> = records.iter().collect();
    if let Some(selection) = scan.selection() {
        rows.retain(|((_, key), _)| {
            split_item_key(key).is_some_and(|(group, item)| {
                group == selection.group
                    && item >= selection.from
                    && (selection.to.is_empty() || item < selection.to)
            })
        });
        if scan.direction() == Direction::Reverse {
            rows.reverse();
        }
    } else {
        let (range, middle) = (scan.range, middle(scan.namespace));
        boundary = (range.first < middle && middle <= range.last).then_some(middle);
        rows.retain(|((token, key), _)| {
            (*token, &key[..]) > (range.first, scan.after)
                && range.contains(*token)
                && boundary.is_none_or(|boundary| *token < boundary)
        });
    }
    let limit = match scan.count_max {
        0 => PAGE_KEYS,
        count => PAGE_KEYS.min(count as usize),
    };
    rows.truncate(limit);
    let next = match rows.get(limit - 1) {
        Some(((token, key), _)) => Some((*token, &key[..])),
        None => boundary.map(|token| (token, &[][..])),
    };
    Answer::ok(encode(&rows, scan.flags, next))
}

/// The body of a page. `flags` are scan flags.
pub(crate) fn encode(rows: &[Row<'_>], flags: u16, next: Option<(Token, &[u8])>) -> Vec<u8> {
    let (mut records, mut count) = (Vec::new(), 0);
    let wanted = Wanted { values: flags & KEYS_ONLY == 0, context: true };
    for ((token, key), record) in rows {
        let mut push = |kind: u8, version: Version, expiry_ms: u64, value: &[u8]| {
            records.put_u64(token.0);
            version.encode(&mut records);
            records.put_u32(size_u32(value.len()));
            records.put_u64(expiry_ms);
            records.put_u16(size_u16(key.len()));
            records.put(&[&[kind, 0], &key[..], value].concat());
            count += 1;
        };
        if record.siblings.is_empty() {
            if flags & TOMBSTONES != 0 {
                push(2, record.version, 0, &[]);
            }
        } else if flags & READS != 0 {
            push(4, record.version, 0, &record.read(wanted).body);
        } else {
            for it in &record.siblings {
                push(1, it.version, it.expiry_ms, if wanted.values { &it.value } else { &[] });
            }
        }
    }
    let (token, key) = next.unwrap_or((Token::MIN, &[]));
    let mut body = Vec::new();
    body.put_u32(count);
    body.put(&[u8::from(next.is_none()), 0]);
    body.put_u16(size_u16(key.len()));
    body.put_u64(token.0);
    [&body[..], key, &records].concat()
}
