//! Recognizes the exports of etcd, Consul and DynamoDB when they are read in another format.
//!
//! Invariant: a text whose beginning contains a valid object of import's own JSON is never taken for an export. At
//! most, it is suspected of containing Base64. Pure.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::cli::import::error::{ForeignExport, Store};
use crate::cli::import::splitter::{Nesting, Piece, Splitter, is_separator};
use crate::cli::lines::{Expiry, Line, LineFormat, parse_json};

/// Number of objects that are checked for Base64.
const OBJECTS_MAX: usize = 100;

/// Whether a text begins with an object or an array.
pub(super) fn begins_as_json(sample: &[u8]) -> bool {
    matches!(sample.iter().find(|byte| !is_separator(**byte)), Some(b'{' | b'['))
}

/// Whether the first line of a text is only an opening bracket.
pub(super) fn is_indented(sample: &[u8]) -> bool {
    let start = sample.iter().position(|byte| !is_separator(*byte)).unwrap_or(0);
    matches!(sample[start..], [b'{' | b'[', b'\r' | b'\n', ..])
}

/// The export that begins with `sample`, which may end within its first object.
pub(super) fn recognize(sample: &[u8]) -> Option<ForeignExport> {
    if sample.starts_with(b"$ion_1_0") {
        return Some(ForeignExport::DynamoDbIon);
    }
    let names = first_field_names(sample);
    let has = |depth, name: &str| names.contains(&(depth, name.as_bytes()));
    // Every DynamoDB item has a key of one of these types.
    let has_type = |depth| ["S", "N", "B"].iter().any(|name| has(depth, name));
    let export = match () {
        () if has(1, "fields") || has(1, "fields_base64") => return None,
        () if has(1, "kvs") || has(1, "mod_revision") || has(1, "header") && has(2, "revision") => {
            ForeignExport::Readable(Store::Etcd)
        }
        () if has(1, "key") && has(1, "flags") || has(1, "Key") && has(1, "Flags") => {
            ForeignExport::Readable(Store::Consul)
        }
        () if has(1, "Item") && has_type(3) => ForeignExport::DynamoDb(".Item | "),
        () if has(1, "Items") && has_type(3) => ForeignExport::DynamoDb(".Items[] | "),
        () if has(1, "Keys") && has_type(3) => ForeignExport::DynamoDbIncrement,
        () if has(1, "exportArn") || has(1, "dataFileS3Key") => ForeignExport::DynamoDbManifest,
        () if has_type(2) => ForeignExport::DynamoDb("(arrays[] // .) | "),
        () => return None,
    };
    // A broken line hides the following ones from the splitter.
    let is_own = |line| matches!(Line::parse(line, LineFormat::Json), Ok(Some(_)));
    let has_own_line = !has(1, "kvs") && sample.split(|byte| *byte == b'\n').any(is_own);
    (!has_own_line && own_objects(sample).all(|line| line.is_none())).then_some(export)
}

/// The store whose export this may be, after a script has removed all fields that import does not know.
pub(super) fn suspect_base64(sample: &[u8]) -> Option<Store> {
    let is_plain = |line: &Line| line.item.is_none() && line.expiry == Expiry::Default;
    let lines = own_objects(sample).take(OBJECTS_MAX).map(|line| line.filter(is_plain));
    let lines: Vec<Line> = lines.collect::<Option<_>>()?;
    let keys = || lines.iter().map(|line| line.key.as_slice());
    let values = || lines.iter().filter_map(|line| line.value.as_deref());
    if is_encoded_text(keys()) && values().all(|value| STANDARD.decode(value).is_ok()) {
        return Some(Store::Etcd);
    }
    is_encoded_text(values()).then_some(Store::Consul)
}

/// Whether all fields are Base64, and at least half of them encode text. Words and hexadecimal IDs can be valid
/// Base64, but rarely that of a text, unless they have only four characters.
fn is_encoded_text<'a>(fields: impl Iterator<Item = &'a [u8]>) -> bool {
    let decoded = fields.filter(|field| !field.is_empty()).map(|field| STANDARD.decode(field));
    let Ok(decoded) = decoded.collect::<Result<Vec<_>, _>>() else { return false };
    let is_printable = |c: char| !c.is_control() || c.is_ascii_whitespace();
    let texts = decoded.iter().filter_map(|bytes| std::str::from_utf8(bytes).ok());
    let texts: Vec<&str> = texts.filter(|text| text.chars().all(is_printable)).collect();
    2 * texts.len() >= decoded.len() && texts.iter().any(|text| text.len() != 3)
}

/// The complete outer objects of a text, each as a line if it is valid in import's own JSON.
fn own_objects(mut sample: &[u8]) -> impl Iterator<Item = Option<Line>> {
    let mut splitter = Splitter::default();
    let pieces = std::iter::from_fn(move || splitter.next(&mut sample, usize::MAX).ok()?);
    pieces.filter_map(|piece| match piece {
        Piece::Outer(text) => Some(parse_json(&text).ok()),
        Piece::Listed(_) | Piece::Invalid(_) => None,
    })
}

/// The field names in the object that begins a text, each with the number of objects around it.
fn first_field_names(sample: &[u8]) -> BTreeSet<(u64, &[u8])> {
    let (mut names, mut nesting, mut string) = (BTreeSet::new(), Nesting::default(), 0..0);
    for (at, &byte) in sample.iter().enumerate() {
        let was_in_string = nesting.is_in_string;
        nesting.push(byte);
        match byte {
            _ if nesting.depth == 0 && byte != b'[' && !is_separator(byte) => break,
            _ if was_in_string => string.end = at,
            b'"' => string = at + 1..at + 1,
            b':' => _ = names.insert((nesting.depth, &sample[string.clone()])),
            _ => {}
        }
    }
    names
}
