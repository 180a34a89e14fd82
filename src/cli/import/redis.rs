//! Parses the output of `redis-cli --csv`: keys and values alternate, quoted, with C escapes.
//!
//! Invariant: the result has the same bytes as the Redis server (`sdscatrepr` in `sds.c` of Redis writes
//! them), or the line is refused. The format is not CSV: a quote inside a field is `\"`, not doubled. Pure.

use annulus_net::hex;

use crate::cli::lines::{Line, LineError};

/// The keys and values of a line.
///
/// # Errors
/// What is wrong with it.
pub(super) fn parse(line: &[u8]) -> Result<Vec<Line>, LineError> {
    let line = line.trim_ascii();
    if line.is_empty() {
        return Ok(Vec::new());
    }
    let fields = fields_of(line)?;
    if !fields.len().is_multiple_of(2) {
        return Err(LineError::OddFields(fields.len()));
    }
    let mut lines = Vec::with_capacity(fields.len() / 2);
    let mut fields = fields.into_iter();
    while let (Some(key), Some(value)) = (fields.next(), fields.next()) {
        let key = key.ok_or(LineError::NullKey)?;
        // NULL: the key does not exist.
        if let Some(value) = value {
            lines.push(Line::pair(key, value));
        }
    }
    Ok(lines)
}

/// The fields of a line; none for NULL.
fn fields_of(line: &[u8]) -> Result<Vec<Option<Vec<u8>>>, LineError> {
    let (mut fields, mut rest) = (Vec::new(), line);
    loop {
        let (field, behind) = match rest.strip_prefix(b"\"") {
            Some(quoted) => quoted_field(quoted).map(|(field, behind)| (Some(field), behind))?,
            None => {
                let end = rest.iter().position(|byte| *byte == b',').unwrap_or(rest.len());
                let (field, behind) = rest.split_at(end);
                let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
                if field.is_empty() || !field.iter().all(is_plain) {
                    return Err(LineError::UnquotedField);
                }
                ((field != b"NULL").then(|| field.to_vec()), behind)
            }
        };
        fields.push(field);
        rest = match behind {
            [] => return Ok(fields),
            [b',', behind @ ..] => behind,
            _ => {
                return Err(LineError::RedisTextAfterQuote);
            }
        };
    }
}

/// A field up to its closing quote, and the rest of the line.
fn quoted_field(mut rest: &[u8]) -> Result<(Vec<u8>, &[u8]), LineError> {
    let mut field = Vec::new();
    loop {
        let (byte, behind) = match rest {
            [b'"', behind @ ..] => return Ok((field, behind)),
            [b'\\', b'x', high, low, behind @ ..] => {
                let byte = hex::byte(*high, *low);
                (byte.ok_or(LineError::HexEscape)?, behind)
            }
            [b'\\', escaped, behind @ ..] => {
                let byte = match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'a' => 7,
                    b'b' => 8,
                    b'\\' | b'"' => *escaped,
                    _ => {
                        return Err(LineError::RedisEscape);
                    }
                };
                (byte, behind)
            }
            [byte, behind @ ..] => (*byte, behind),
            [] => return Err(LineError::UnclosedQuote),
        };
        field.push(byte);
        rest = behind;
    }
}

/// Whether a text is in this format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FormatMatch {
    /// No, or it means the same in CSV.
    No,
    /// Yes: it cannot be CSV.
    Certain,
    /// It is also valid CSV, but contains `\x` escapes.
    Likely,
    /// It is also valid CSV, with another meaning.
    Unclear,
}

/// Checks the lines of a sample for this format.
pub(super) fn match_format<'a>(lines: impl Iterator<Item = &'a [u8]>) -> FormatMatch {
    let mut found = FormatMatch::No;
    for line in lines.map(<[u8]>::trim_ascii).filter(|line| !line.is_empty()) {
        if fields_of(line).is_err() {
            return FormatMatch::No;
        }
        let mut rest = line;
        while let Some(at) = rest.iter().position(|byte| *byte == b'\\') {
            let (escaped, behind) = rest[at + 1..].split_first().unwrap_or((&0, &[]));
            // In CSV this quote would end the field, and only a comma could follow.
            let is_quote = *escaped == b'"' && !matches!(behind.first(), None | Some(b','));
            found = match found {
                _ if is_quote => FormatMatch::Certain,
                FormatMatch::Certain | FormatMatch::Likely => found,
                _ if *escaped == b'x' => FormatMatch::Likely,
                _ => FormatMatch::Unclear,
            };
            rest = behind;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(line: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let lines = parse(line).unwrap();
        lines.into_iter().map(|line| (line.key, line.value.unwrap())).collect()
    }

    #[test]
    fn keys_and_values_alternate_with_their_escapes() {
        let line = br#""user:1","Ada \"L\"\n\xc3\xa9\\","n",5,"gone",NULL"#;
        let ada = "Ada \"L\"\n\u{e9}\\".as_bytes().to_vec();
        assert_eq!(pairs(line), [(b"user:1".to_vec(), ada), (b"n".to_vec(), b"5".to_vec())]);
        assert!(parse(b"  ").unwrap().is_empty());
        for wrong in [
            &b"\"a\""[..],
            b"\"a\",\"b",
            b"\"a\"x,\"b\"",
            b"\"\\q\",\"b\"",
            b"a b,c",
            b"NULL,\"v\"",
        ] {
            assert!(parse(wrong).is_err(), "{}", String::from_utf8_lossy(wrong));
        }
    }

    #[test]
    fn redis_dump_is_distinguished_from_csv() {
        let of = |text: &'static str| match_format(text.lines().map(str::as_bytes));
        assert_eq!(of("\"a\",\"1\"\n\"b\",\"2\""), FormatMatch::No);
        assert_eq!(of("\"a\",\"{\\\"n\\\":1}\""), FormatMatch::Certain);
        assert_eq!(of("\"a\",\"\\xff\""), FormatMatch::Likely);
        assert_eq!(of("\"a\",\"C:\\\\new\""), FormatMatch::Unclear);
        assert_eq!(of("\"a\",\"say \"\"hi\"\" \\n\""), FormatMatch::No);
        assert_eq!(of("a,C:\\new"), FormatMatch::No);
    }
}
