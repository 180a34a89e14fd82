//! The line format of `import` and `export`: JSON objects or tab-separated values, one key per line.
//!
//! Invariant: `import` restores exactly the bytes that `export` wrote, with base64 for those that are not
//! UTF-8, the same item, the same expiry time and the same `HASHED` flag. Pure.

mod error;
mod hash;

use std::time::Duration;

use annulus_engine::model::items::{item_key, split_item_key};
use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_node::units::Span;
use annulus_tuning::months;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize};

use crate::cli::data::{format_time, parse_expiry_time};
pub(crate) use crate::cli::lines::error::LineError;
use crate::cli::lines::hash::Fields;
pub(crate) use crate::cli::lines::hash::encode_hash;

/// Format of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LineFormat {
    /// A JSON object.
    Json,
    /// Key, tab, value.
    Tsv,
}

/// One line.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Line {
    /// The key; with an item, its group.
    pub(crate) key: Vec<u8>,
    /// The item, in a namespace of ordered items.
    pub(crate) item: Option<Vec<u8>>,
    /// Whether the key is written with the `HASHED` flag. The same bytes without the flag are a different key.
    pub(crate) is_hashed: bool,
    /// The value; none deletes the key.
    pub(crate) value: Option<Vec<u8>>,
    /// When it expires.
    pub(crate) expiry: Expiry,
    /// Whether the expiry comes from a TTL with the unit `M`, which is easily mistaken for minutes.
    pub(crate) has_ttl_in_months: bool,
    /// The version of the write, as text; ignored by `import`.
    pub(crate) version: Option<String>,
}

/// When a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) enum Expiry {
    /// The default of the namespace.
    #[default]
    Default,
    /// This long after it is stored; zero never expires.
    After(Span),
    /// At this time, in milliseconds since 2024-01-01.
    At(u64),
}

impl std::hash::Hash for Expiry {
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        match self {
            Expiry::Default => 0u8.hash(hasher),
            Expiry::After(span) => (1u8, span.0).hash(hasher),
            Expiry::At(millis) => (2u8, millis).hash(hasher),
        }
    }
}

/// The field `ttl`.
#[derive(Clone, Copy, Serialize)]
#[serde(transparent)]
pub(super) struct TtlField {
    span: Span,
    #[serde(skip)]
    is_in_months: bool,
}

impl TtlField {
    pub(super) fn parse(text: &str) -> Result<TtlField, LineError> {
        let span = text.parse().map_err(LineError::Ttl)?;
        Ok(TtlField { span, is_in_months: months::has_month_letter(text) })
    }

    fn of(span: Span) -> TtlField {
        TtlField { span, is_in_months: false }
    }
}

impl<'de> Deserialize<'de> for TtlField {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<TtlField, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        let span = Span::deserialize(&value).map_err(serde::de::Error::custom)?;
        Ok(TtlField { span, is_in_months: value.as_str().is_some_and(months::has_month_letter) })
    }
}

/// A line as JSON: one form of the key, and one form of the value, of a hash's fields, or `deleted`.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Document {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) item: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) item_base64: Option<String>,
    /// Omitted when false, so that earlier releases import all other lines and refuse these.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) hashed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fields: Option<Fields>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) fields_base64: Option<Fields>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ttl: Option<TtlField>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expires_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) deleted: bool,
}

impl Line {
    /// A key and its value, from a format that has no other fields.
    pub(crate) fn pair(key: Vec<u8>, value: Vec<u8>) -> Line {
        Line {
            key,
            item: None,
            is_hashed: false,
            value: Some(value),
            expiry: Expiry::Default,
            has_ttl_in_months: false,
            version: None,
        }
    }

    /// Parses a line without its end. None for a blank line.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(crate) fn parse(line: &[u8], format: LineFormat) -> Result<Option<Line>, LineError> {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if line.iter().all(u8::is_ascii_whitespace) {
            return Ok(None);
        }
        match format {
            LineFormat::Json => serde_json::from_slice::<Document>(line)
                .map_err(|error| LineError::of_json(&error, Some(error.column())))?
                .into_line()
                .map(Some),
            LineFormat::Tsv => parse_tsv(line).map(Some),
        }
    }

    /// The line with the key that is sent to a namespace with or without items. Inverse of [`key_and_item`].
    ///
    /// # Errors
    /// The line does not fit the kind of namespace.
    pub(crate) fn into_stored(mut self, has_items: bool) -> Result<Line, LineError> {
        match (self.item.take(), has_items) {
            (None, false) => {}
            (None, true) => return Err(LineError::NoItem),
            (Some(_), false) => return Err(LineError::UnexpectedItem),
            (Some(_), true) if self.is_hashed => return Err(LineError::HashedItem),
            (Some(item), true) => {
                let invalid = LineError::ItemSize { key: self.key.len(), item: item.len() };
                self.key = item_key(&self.key, &item).ok_or(invalid)?;
            }
        }
        Ok(self)
    }

    /// Bytes of key and value.
    pub(crate) fn size(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Vec::len)
    }

    /// The line as JSON, with its end. A value that expires also has `ttl`, the remaining time at `now`, for
    /// programs written for the first release.
    pub(crate) fn to_json(&self, now: WallMicros) -> String {
        self.to_document(now).to_line()
    }

    /// The same, but a Redis hash appears as its fields.
    pub(crate) fn to_json_with_fields(&self, now: WallMicros) -> String {
        let mut document = self.to_document(now);
        if let Some(fields) = self.value.as_deref().and_then(hash::decode) {
            (document.value, document.value_base64) = (None, None);
            (document.fields, document.fields_base64) = fields;
        }
        document.to_line()
    }

    fn to_document(&self, now: WallMicros) -> Document {
        let mut document = Document {
            hashed: self.is_hashed,
            version: self.version.clone(),
            ..Document::default()
        };
        match self.expiry {
            Expiry::Default => {}
            Expiry::After(span) => document.ttl = Some(TtlField::of(span)),
            Expiry::At(millis) => {
                let left = millis.saturating_sub(now.as_millis()).max(1);
                document.ttl = Some(TtlField::of(Span(Duration::from_millis(left))));
                document.expires_at = Some(format_time(millis.saturating_mul(1000)));
            }
        }
        (document.key, document.key_base64) = text_or_base64(&self.key);
        if let Some(item) = &self.item {
            (document.item, document.item_base64) = text_or_base64(item);
        }
        match &self.value {
            Some(value) => (document.value, document.value_base64) = text_or_base64(value),
            None => document.deleted = true,
        }
        document
    }
}

/// Splits a stored key into the fields `key` and `item`.
pub(crate) fn key_and_item(namespace: NamespaceId, stored: &[u8]) -> (Vec<u8>, Option<Vec<u8>>) {
    match split_item_key(stored).filter(|_| namespace.has_items()) {
        Some((group, item)) => (group.to_vec(), Some(item.to_vec())),
        None => (stored.to_vec(), None),
    }
}

/// A field of a TSV line.
pub(crate) fn escape_tsv(bytes: &[u8]) -> Vec<u8> {
    let mut field = Vec::with_capacity(bytes.len());
    for byte in bytes {
        match byte {
            b'\t' => field.extend(b"\\t"),
            b'\n' => field.extend(b"\\n"),
            b'\r' => field.extend(b"\\r"),
            b'\\' => field.extend(b"\\\\"),
            byte => field.push(*byte),
        }
    }
    field
}

fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

fn one_of(
    name: &'static str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Vec<u8>>, LineError> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(LineError::TextAndBase64(name)),
        (Some(text), None) => Ok(Some(text.into_bytes())),
        (None, Some(base64)) => STANDARD
            .decode(base64)
            .map(Some)
            .map_err(|reason| LineError::Base64 { field: name, reason }),
        (None, None) => Ok(None),
    }
}

/// Parses an object that may start anywhere in a line and span several lines.
pub(super) fn parse_json(object: &[u8]) -> Result<Line, LineError> {
    let document: Document =
        serde_json::from_slice(object).map_err(|error| LineError::of_json(&error, None))?;
    document.into_line()
}

impl Document {
    fn to_line(&self) -> String {
        serde_json::to_string(self).expect("text and base64 are JSON") + "\n"
    }

    /// Converts the document to a line.
    ///
    /// # Errors
    /// What is missing, duplicated or invalid.
    pub(super) fn into_line(self) -> Result<Line, LineError> {
        let key = one_of("key", self.key, self.key_base64)?.ok_or(LineError::Missing("key"))?;
        let item = one_of("item", self.item, self.item_base64)?;
        let value = one_of("value", self.value, self.value_base64)?;
        let value = match (value, hash::encode(self.fields, self.fields_base64)?) {
            (Some(_), Some(_)) => return Err(LineError::ValueAndFields),
            (value, hash) => value.or(hash),
        };
        match (&value, self.deleted) {
            (None, false) => return Err(LineError::Missing("value")),
            (Some(_), true) => return Err(LineError::ValueAndDeleted),
            _ => {}
        }
        // The expiry time takes precedence over the remaining time at the export.
        let expiry = match (&self.expires_at, self.ttl) {
            (Some(text), _) => Expiry::At(parse_expiry_time(text).map_err(LineError::Time)?),
            (None, Some(ttl)) => Expiry::After(ttl.span),
            (None, None) => Expiry::Default,
        };
        let has_ttl_in_months =
            self.expires_at.is_none() && self.ttl.is_some_and(|it| it.is_in_months);
        Ok(Line {
            key,
            item,
            is_hashed: self.hashed,
            value,
            expiry,
            has_ttl_in_months,
            version: self.version,
        })
    }
}

fn parse_tsv(line: &[u8]) -> Result<Line, LineError> {
    let mut fields = line.splitn(2, |byte| *byte == b'\t');
    let key = unescape_tsv(fields.next().unwrap_or_default())?;
    let value = unescape_tsv(fields.next().ok_or(LineError::NoTab)?)?;
    Ok(Line::pair(key, value))
}

/// Inverse of [`escape_tsv`].
pub(super) fn unescape_tsv(field: &[u8]) -> Result<Vec<u8>, LineError> {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field.iter();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'\\' => match rest.next() {
                Some(b't') => b'\t',
                Some(b'n') => b'\n',
                Some(b'r') => b'\r',
                Some(b'\\') => b'\\',
                _ => return Err(LineError::TsvEscape),
            },
            b'\t' => return Err(LineError::ExtraTab),
            byte => *byte,
        });
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn json(line: &str) -> Result<Line, String> {
        let parsed = Line::parse(line.as_bytes(), LineFormat::Json);
        parsed.map(|line| line.expect("not empty")).map_err(|error| error.to_string())
    }

    proptest! {
        #[test]
        fn export_and_import_round_trip(
            key in prop::collection::vec(any::<u8>(), 1..40),
            item in prop::option::of(prop::collection::vec(any::<u8>(), 1..40)),
            is_hashed: bool,
            value in prop::option::of(prop::collection::vec(any::<u8>(), 0..40)),
            expiry in prop_oneof![
                Just(Expiry::Default),
                (0u64..1 << 40).prop_map(|ms| Expiry::After(Span(std::time::Duration::from_millis(ms)))),
                (1u64..1 << 45).prop_map(Expiry::At),
            ],
        ) {
            let line = Line { key, item, is_hashed, value, expiry, has_ttl_in_months: false, version: None };
            let text = line.to_json(WallMicros(5_000_000));
            let text = text.strip_suffix('\n').unwrap();
            prop_assert!(!text.contains('\n'));
            prop_assert_eq!(json(text), Ok(line));
        }

        #[test]
        fn line_parser_never_panics(line in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = Line::parse(&line, LineFormat::Json);
            let _ = Line::parse(&line, LineFormat::Tsv);
        }
    }

    #[test]
    fn documented_forms_are_parsed() {
        let line = json(r#"{"key":"k","value":"v","ttl":"12h"}"#).unwrap();
        assert_eq!((line.key, line.value), (b"k".to_vec(), Some(b"v".to_vec())));
        assert_eq!(line.expiry, Expiry::After("12h".parse().unwrap()));
        let line = json(r#"{"key":"k","value":"v","expires_at":"2024-01-02T00:00:00Z"}"#).unwrap();
        assert_eq!(line.expiry, Expiry::At(86_400_000));
        let line =
            json(r#"{"key":"k","value":"v","ttl":"5s","expires_at":"2024-01-02T00:00:00Z"}"#)
                .unwrap();
        assert_eq!(
            line.expiry,
            Expiry::At(86_400_000),
            "the moment counts more than the time left"
        );
        let line = json(r#"{"key":"k","value_base64":"AP8="}"#).unwrap();
        assert_eq!(line.value, Some(vec![0, 255]));
        assert_eq!(Line::parse(b"  \r", LineFormat::Json), Ok(None));
    }

    #[test]
    fn parse_errors_name_the_problem() {
        for (line, word) in [
            ("{", "EOF"),
            (r#"{"value":"v"}"#, "no `key`"),
            (r#"{"key":"k"}"#, "no `value`"),
            (r#"{"key":"k","value":"v","value_base64":"eA=="}"#, "both"),
            (r#"{"key":"k","value_base64":"?"}"#, "base64"),
            (r#"{"key":"k","vaule":"v"}"#, "vaule"),
            (r#"{"key":"k","value":"v","ttl":5}"#, "unit"),
            (r#"{"key":"k","value":"v","expires_at":"soon"}"#, "2026-01-31T12:00:00Z"),
            (r#"{"key":"k","value":"v","deleted":true}"#, "both"),
        ] {
            let error = json(line).unwrap_err();
            assert!(error.contains(word), "{line}: {error}");
        }
    }

    #[test]
    fn hash_is_written_and_read_as_its_fields() {
        let hash = |name: &[u8], value: &[u8]| {
            Line::pair(b"k".into(), encode_hash([(name, value)].into_iter()))
        };
        for (line, text) in [
            (hash(b"name", b"Ada"), r#"{"key":"k","fields":{"name":"Ada"}}"#),
            (hash(b"a", b"\xff"), r#"{"key":"k","fields_base64":{"YQ==":"/w=="}}"#),
            (Line::pair(b"k".into(), b"v".into()), r#"{"key":"k","value":"v"}"#),
        ] {
            assert_eq!(line.to_json_with_fields(WallMicros(1)).trim_end(), text);
            assert_eq!(json(text), Ok(line));
        }
        assert!(json(r#"{"key":"k","fields":{}}"#).unwrap_err().contains("empty"));
        assert!(
            json(r#"{"key":"k","value":"v","fields":{"a":"1"}}"#).unwrap_err().contains("both")
        );
    }

    #[test]
    fn tsv_fields_are_split_and_unescaped() {
        let tsv = |line: &[u8]| Line::parse(line, LineFormat::Tsv).map(|line| line.unwrap());
        let line = tsv(b"a\\tb\tline\\nback\\\\slash \xff").unwrap();
        assert_eq!(line.key, b"a\tb");
        assert_eq!(line.value.unwrap(), b"line\nback\\slash \xff");
        for bad in [&b"no tab"[..], b"a\tb\tc", b"a\tb\\", b"a\tb\\x"] {
            assert!(tsv(bad).is_err());
        }
    }
}
