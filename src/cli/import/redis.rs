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
    let (mut found, mut has_pairs, mut is_other_text) = (FormatMatch::No, false, false);
    for line in lines.map(<[u8]>::trim_ascii).filter(|line| !line.is_empty()) {
        let Ok(fields) = fields_of(line) else { return FormatMatch::No };
        has_pairs |= fields.len().is_multiple_of(2);
        is_other_text |= has_foreign_syntax(line);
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
    match found {
        FormatMatch::Likely | FormatMatch::Unclear if is_other_text || !has_pairs => {
            FormatMatch::No
        }
        found => found,
    }
}

/// Whether a line contains something that redis-cli does not write, or backslashes that are almost certainly data.
fn has_foreign_syntax(line: &[u8]) -> bool {
    let mut rest = line;
    while let [_, behind @ ..] = rest {
        rest = match rest {
            // redis-cli escapes these bytes.
            [..b' ' | 0x7f.., ..] => return true,
            // A Windows path. In the output of redis-cli, its backslashes are doubled.
            [b'"' | b' ', b'A'..=b'Z', b':', b'\\', path @ ..] if is_path(path) => return true,
            [b'\\', b'x', high, low, behind @ ..] => {
                // redis-cli writes lower-case digits, and only for bytes without a shorter form.
                let has_shorter_form =
                    matches!(hex::byte(*high, *low), Some(b' '..=b'~' | 7..=10 | b'\r'));
                if has_shorter_form || high.is_ascii_uppercase() || low.is_ascii_uppercase() {
                    return true;
                }
                behind
            }
            [b'\\', _, behind @ ..] => behind,
            _ => behind,
        };
    }
    line.split(|byte| *byte == b',').any(is_bytea)
}

/// Whether the text after `C:\` starts like a directory name, and not like an escaped character or control byte.
fn is_path(text: &[u8]) -> bool {
    match text {
        [b'x', b'c'..=b'f' | b'0' | b'1', ..] => false,
        [first, second, ..] => first.is_ascii_lowercase() && second.is_ascii_alphanumeric(),
        _ => false,
    }
}

/// Whether a field is binary data as PostgreSQL prints it, such as `"\xdeadbeef"`.
fn is_bytea(field: &[u8]) -> bool {
    let [b'"', b'\\', b'x', digits @ .., b'"'] = field else { return false };
    digits.len() >= 8 && digits.len().is_multiple_of(2) && digits.iter().all(u8::is_ascii_hexdigit)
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
        for text in [
            r#""a","C:\x86\bin""#,
            r#""a","C:\temp\new""#,
            r#""a","tools\x64""#,
            r#""a","[\x00-\x1F]""#,
            r#""a","\xdeadbeef""#,
            r#""a","\xff","b""#,
            "\"\u{e9}\",\"\\xff\"",
        ] {
            assert_eq!(of(text), FormatMatch::No, "{text}");
        }
        assert_eq!(of(r#""U:\xc3\xa9","C:\\x64\x00""#), FormatMatch::Likely);
    }
}
