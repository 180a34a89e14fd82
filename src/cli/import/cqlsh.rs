//! Decodes and recognizes the CSV that `COPY TO` writes in the cqlsh of Cassandra and `ScyllaDB`.
//!
//! cqlsh escapes backslashes and control characters, and passes the text to Python's CSV writer, which escapes quotes.
//! Since Python 3.10, that writer also escapes every backslash again. Earlier versions quote such a field instead.
//!
//! | stored | escaped once | escaped twice |
//! | --- | --- | --- |
//! | quote | `\"` | `\"` |
//! | backslash | `"\\"` | `\\\\` |
//! | newline, return, tab | `"\n\r\t"` | `\\n\\r\\t` |
//! | other control characters, and U+00A0 | `"\x00"` | `\\x00` |
//!
//! Invariant: a field with two readings is decoded as the option or the other fields require, or else with a warning.

use annulus_net::hex;

use crate::cli::arguments::CqlshEscapes::{self, Once, Twice};
use crate::cli::import::artifacts::Artifact;
use crate::cli::lines::LineError;

/// Decodes the rows of one file.
pub(super) struct Decoder {
    delimiter: u8,
    /// `None` until a field reveals it.
    escapes: Option<CqlshEscapes>,
    /// Whether a field with two readings came before that.
    pub(super) has_guessed: bool,
}

impl Decoder {
    /// `sample` contains the first rows, as they are in the file.
    pub(super) fn new(sample: &[&[u8]], delimiter: u8, given: Option<CqlshEscapes>) -> Decoder {
        let fields = sample.iter().filter_map(|row| split(row, delimiter)).flatten();
        // Text that was escaped once can look like text that was escaped twice, but not the reverse.
        let found = fields.filter_map(|it| it.escapes()).min_by_key(|it| *it == Twice);
        Decoder { delimiter, escapes: given.or(found), has_guessed: false }
    }

    /// The fields of a row.
    pub(super) fn decode(&mut self, row: &[u8]) -> Result<Vec<Vec<u8>>, LineError> {
        let fields = split(row, self.delimiter).ok_or(LineError::NotCqlsh)?;
        let decode = |field: &Field<'_>| {
            self.escapes = self.escapes.or_else(|| field.escapes());
            self.has_guessed |= self.escapes.is_none() && field.decode(Once) != field.decode(Twice);
            field.decode(self.escapes.unwrap_or(Twice)).ok_or_else(|| match field.decode(Once) {
                Some(_) => LineError::CqlshEscapedOnce,
                None => LineError::NotCqlsh,
            })
        };
        fields.iter().map(decode).collect()
    }
}

/// Recognizes rows from cqlsh in a file that is read as ordinary CSV.
#[derive(Default)]
pub(super) struct Recognizer {
    /// Whether cqlsh could have written all first rows. Only then are backslashes without a quote suspicious.
    fits_sample: bool,
}

impl Recognizer {
    pub(super) fn new(sample: &[&[u8]], delimiter: u8) -> Recognizer {
        let fits = |fields: Vec<Field<'_>>| fields.iter().all(Field::is_plausible);
        Recognizer { fits_sample: sample.iter().all(|row| split(row, delimiter).is_some_and(fits)) }
    }

    /// The strongest sign in a row that cqlsh has written it.
    pub(super) fn find(&self, row: &[u8], delimiter: u8) -> Option<Artifact> {
        let fields = row.contains(&b'\\').then(|| split(row, delimiter))??;
        let has_quote = |field: &Field<'_>| field.text.contains(&b'"');
        if fields.iter().any(|it| has_quote(it) && it.decode(Once).is_some()) {
            return Some(Artifact::CqlshEscapes);
        }
        let is_typical =
            |it: &Field<'_>| !has_quote(it) && it.is_plausible() && it.has_typical_backslashes();
        (self.fits_sample && fields.iter().any(is_typical)).then_some(Artifact::CqlshBackslashes)
    }
}

/// The length of the first line, without its end, if it is the notice that cqlsh prints for a server of another version.
pub(super) fn version_notice_len(text: &[u8]) -> Option<usize> {
    let line = text.split(|byte| b"\r\n".contains(byte)).next()?;
    let is_notice = line.starts_with(b"WARNING: cqlsh was built against ")
        && line.ends_with(b"All features may not work!");
    is_notice.then_some(line.len())
}

/// A field with its escapes, but without the quotes around it.
struct Field<'a> {
    text: &'a [u8],
    quotes: Quotes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quotes {
    None,
    /// The field contains the separator.
    Needed,
    Needless,
}

impl Field<'_> {
    fn decode(&self, escapes: CqlshEscapes) -> Option<Vec<u8>> {
        match escapes {
            Once => unescape(self.text, |rest| csv_escape(rest).or_else(|| text_escape(rest))),
            Twice => unescape(&unescape(self.text, csv_escape)?, text_escape),
        }
    }

    /// How the file is escaped, if this field reveals it.
    fn escapes(&self) -> Option<CqlshEscapes> {
        let once = self.decode(Once)?;
        match (self.decode(Twice), self.quotes) {
            (Some(twice), _) if twice == once => None,
            (None, _) | (_, Quotes::Needless) => Some(Once),
            (_, Quotes::None) => Some(Twice),
            (_, Quotes::Needed) => None,
        }
    }

    /// Whether cqlsh writes some text in this way.
    fn is_plausible(&self) -> bool {
        let is_valid = match self.quotes {
            Quotes::None => self.decode(Twice).is_some(),
            Quotes::Needed => self.decode(Once).is_some(),
            Quotes::Needless => self.escapes().is_some(),
        };
        is_valid && !self.text.iter().any(u8::is_ascii_control)
    }

    /// Windows paths and a literal `\n` in a sentence are more likely to be ordinary CSV.
    fn has_typical_backslashes(&self) -> bool {
        match self.text {
            [b'A'..=b'Z', b':', b'\\', b'a'..=b'z', ..] => false,
            _ if self.quotes == Quotes::Needless => true,
            [b'A'..=b'Z', b':', b'\\', b'\\', b'a'..=b'z', ..] => false,
            text => text.contains(&b'\\') && self.decode(Twice).is_some(),
        }
    }
}

/// The fields up to the first line end outside quotes. `None` if a quote neither is escaped nor encloses a field.
fn split(mut rest: &[u8], delimiter: u8) -> Option<Vec<Field<'_>>> {
    let mut fields = Vec::new();
    loop {
        let is_quoted = rest.starts_with(b"\"");
        let quote_len = usize::from(is_quoted);
        let is_end = |byte| byte == b'"' || !is_quoted && [delimiter, b'\r', b'\n'].contains(&byte);
        let mut end = quote_len;
        while let Some(byte) = rest.get(end).filter(|byte| !is_end(**byte)) {
            end += if *byte == b'\\' { 2 } else { 1 };
        }
        let text = rest.get(quote_len..end)?;
        let quotes = match is_quoted {
            false => Quotes::None,
            true if text.contains(&delimiter) => Quotes::Needed,
            true => Quotes::Needless,
        };
        fields.push(Field { text, quotes });
        match rest.get(end + quote_len..)? {
            [] | [b'\r' | b'\n', ..] => return Some(fields),
            [byte, behind @ ..] if *byte == delimiter => rest = behind,
            _ => return None,
        }
    }
}

/// `escape` receives the bytes after a backslash, and returns a character and the number of bytes that stand for it.
fn unescape(mut text: &[u8], escape: impl Fn(&[u8]) -> Option<(char, usize)>) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(text.len());
    while let Some(at) = text.iter().position(|byte| *byte == b'\\') {
        let (character, len) = escape(&text[at + 1..])?;
        decoded.extend_from_slice(&text[..at]);
        decoded.extend_from_slice(character.encode_utf8(&mut [0; 2]).as_bytes());
        text = &text[at + 1 + len..];
    }
    decoded.extend_from_slice(text);
    Some(decoded)
}

/// An escape of Python's CSV writer.
fn csv_escape(rest: &[u8]) -> Option<(char, usize)> {
    rest.first().filter(|byte| b"\"\\".contains(byte)).map(|byte| (char::from(*byte), 1))
}

/// An escape of cqlsh itself.
fn text_escape(rest: &[u8]) -> Option<(char, usize)> {
    match *rest {
        [b'\\', ..] => Some(('\\', 1)),
        [b'n', ..] => Some(('\n', 1)),
        [b'r', ..] => Some(('\r', 1)),
        [b't', ..] => Some(('\t', 1)),
        [b'x', high, low, ..] => {
            let code = hex::byte(high, low).filter(|it| matches!(it, ..0x20 | 0x7f..=0xa0))?;
            Some((char::from(code), 3))
        }
        _ => None,
    }
}
