//! Redis hashes in JSON lines: `fields` is an object of text, and `fields_base64` has Base64 names and values.
//!
//! Invariant: a hash that is written and read again has the same fields and values. Their order is not kept. Pure.

use std::collections::BTreeMap;

use annulus_net::redis::hash::{Hash, MAGIC};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::cli::lines::LineError;

/// The fields of a hash, by name.
pub(crate) type Fields = BTreeMap<String, String>;

/// The encoding of `annulus_net::redis::hash`, for fields whose names are known to be distinct. Unlike `Hash::set`, it
/// does not search the earlier fields.
pub(crate) fn encode_hash<T: AsRef<[u8]>>(
    fields: impl ExactSizeIterator<Item = (T, T)>,
) -> Vec<u8> {
    let size = |size: usize| u32::try_from(size).expect("the limit fits 32 bits").to_le_bytes();
    let mut bytes = [&MAGIC[..], &size(fields.len())].concat();
    for (name, value) in fields {
        let (name, value) = (name.as_ref(), value.as_ref());
        for part in [&size(name.len())[..], &size(value.len()), name, value] {
            bytes.extend_from_slice(part);
        }
    }
    bytes
}

/// `fields` and `fields_base64` for a stored value, of which one is set. `None` if the value is not a hash.
pub(super) fn decode(value: &[u8]) -> Option<(Option<Fields>, Option<Fields>)> {
    let hash = Hash::decode(value).filter(|hash| !hash.is_empty())?;
    let text = |bytes: &[u8]| std::str::from_utf8(bytes).ok().map(str::to_owned);
    let fields: Option<Fields> =
        hash.iter().map(|(name, value)| Some((text(name)?, text(value)?))).collect();
    let base64 = fields.is_none().then(|| {
        hash.iter().map(|(name, value)| (STANDARD.encode(name), STANDARD.encode(value))).collect()
    });
    Some((fields, base64))
}

/// The stored value for `fields` or `fields_base64`. `None` if neither is set.
pub(super) fn encode(
    fields: Option<Fields>,
    base64: Option<Fields>,
) -> Result<Option<Vec<u8>>, LineError> {
    let bytes = |text: String| {
        STANDARD.decode(text).map_err(|reason| LineError::Base64 { field: "fields", reason })
    };
    match (fields, base64) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(LineError::TextAndBase64("fields")),
        (Some(fields), _) | (_, Some(fields)) if fields.is_empty() => Err(LineError::NoFields),
        (Some(fields), None) => Ok(Some(encode_hash(fields.into_iter()))),
        (None, Some(fields)) => {
            // The decoder accepts only one spelling of each name, so the names stay distinct.
            let pairs = fields.into_iter().map(|(name, value)| Ok((bytes(name)?, bytes(value)?)));
            Ok(Some(encode_hash(pairs.collect::<Result<Vec<_>, LineError>>()?.into_iter())))
        }
    }
}
