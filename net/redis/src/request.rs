//! Requests: an array of strings, or a line as people type it.
//!
//! Invariant: a request is returned when all of it is there, as ranges of the received bytes: nothing is copied. One that
//! is too long is received without being kept. What can never become a request ends the connection.

use std::ops::Range;

/// The error for an argument that does not begin with `$`.
const NO_DOLLAR: &str = "ERR Protocol error: expected '$'";

/// Most arguments of a request.
const ARGUMENTS_MAX: i64 = 1 << 20;
/// Longest line without its end.
const LINE_SIZE_MAX: usize = 64 << 10;

/// Longest argument that is received at all, as in Redis.
const ARGUMENT_SIZE_MAX: i64 = 512 << 20;

/// The arguments of a request, the command's name first.
#[derive(Clone, Copy, Debug)]
pub struct Arguments<'a> {
    bytes: &'a [u8],
    ranges: &'a [Range<u32>],
}

impl<'a> Arguments<'a> {
    /// Ranges of these bytes, as [`parse`] returned them.
    #[must_use]
    pub fn new(bytes: &'a [u8], ranges: &'a [Range<u32>]) -> Arguments<'a> {
        Arguments { bytes, ranges }
    }

    /// How many there are, with the name.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// An argument; empty if there is none.
    #[inline]
    #[must_use]
    pub fn get(&self, index: usize) -> &'a [u8] {
        let range = self.ranges.get(index).cloned().unwrap_or(0..0);
        &self.bytes[range.start as usize..range.end as usize]
    }

    /// Those from this one on.
    #[must_use]
    pub fn from(&self, index: usize) -> Arguments<'a> {
        let ranges = self.ranges.get(index..).unwrap_or(&[]);
        Arguments { bytes: self.bytes, ranges }
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let Arguments { bytes, ranges } = *self;
        ranges.iter().map(move |range| &bytes[range.start as usize..range.end as usize])
    }

    /// A copy that outlives the received bytes.
    #[must_use]
    pub fn to_owned(&self) -> OwnedArguments {
        let mut owned = OwnedArguments::default();
        self.iter().for_each(|argument| owned.push(argument));
        owned
    }
}

/// Arguments with their bytes.
#[derive(Clone, Debug, Default)]
pub struct OwnedArguments {
    bytes: Vec<u8>,
    ranges: Vec<Range<u32>>,
}

impl OwnedArguments {
    /// Adds one.
    pub fn push(&mut self, argument: &[u8]) {
        let at = |size: usize| u32::try_from(size).expect("a request is shorter than 4 GiB");
        let start = at(self.bytes.len());
        self.bytes.extend_from_slice(argument);
        self.ranges.push(start..at(self.bytes.len()));
    }

    /// The arguments.
    #[must_use]
    pub fn as_ref(&self) -> Arguments<'_> {
        Arguments { bytes: &self.bytes, ranges: &self.ranges }
    }

    /// Bytes of all of them.
    #[must_use]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }
}

/// Result of [`parse`].
#[derive(Debug, PartialEq, Eq)]
pub enum Parsed {
    /// A request, of so many bytes; without arguments it asks for nothing.
    Whole(usize),
    /// A line with quotes, of so many bytes; its arguments are in these.
    Quoted(usize, Vec<Vec<u8>>),
    /// A request with an argument that is too long, or that is too long with it: so many bytes stand before what has
    /// to be skipped.
    TooLong(usize, Skip),
    /// More bytes are needed.
    Partial,
    /// The connection must end, with this error.
    Broken(&'static str),
}

/// The number in a line, and where the next one begins.
#[inline]
fn number_line(bytes: &[u8], from: usize) -> Option<(Option<i64>, usize)> {
    let line = &bytes[from..];
    // The usual numbers have one or two digits.
    let end = match line {
        [_, b'\r', ..] => 1,
        [_, _, b'\r', ..] => 2,
        _ => line.iter().position(|byte| *byte == b'\r')?,
    };
    if line.len() < end + 2 {
        return None;
    }
    Some((super::number::parse_integer(&line[..end]), from + end + 2))
}

/// The rest of a request that is too long.
#[derive(Debug, PartialEq, Eq)]
pub struct Skip {
    /// Of the present argument, with its end.
    bytes: usize,
    /// That follow it.
    arguments: i64,
}

impl Skip {
    /// How many of these bytes belong to the request, and whether it ends there. Bytes that are left over, a part of a
    /// size, are needed again.
    ///
    /// # Errors
    /// The connection must end, with this error.
    pub fn take(&mut self, bytes: &[u8]) -> Result<(usize, bool), &'static str> {
        let mut at = 0;
        loop {
            let now = self.bytes.min(bytes.len() - at);
            (self.bytes, at) = (self.bytes - now, at + now);
            if self.bytes > 0 || self.arguments == 0 {
                return Ok((at, self.bytes == 0));
            }
            match argument(bytes, at)? {
                None => return Ok((at, false)),
                Some((size, begin)) => (self.bytes, at) = (size + 2, begin),
            }
            self.arguments -= 1;
        }
    }
}

/// The size of the argument at this place, and where it begins; none if more bytes are needed.
#[inline]
fn argument(bytes: &[u8], at: usize) -> Result<Option<(usize, usize)>, &'static str> {
    match bytes.get(at) {
        None => return Ok(None),
        Some(b'$') => {}
        Some(_) => return Err(NO_DOLLAR),
    }
    let Some((size, begin)) = number_line(bytes, at + 1) else {
        return match bytes.len() - at > LINE_SIZE_MAX {
            true => Err("ERR Protocol error: too big bulk count string"),
            false => Ok(None),
        };
    };
    match size.filter(|size| *size <= ARGUMENT_SIZE_MAX).map(usize::try_from) {
        Some(Ok(size)) => Ok(Some((size, begin))),
        _ => Err("ERR Protocol error: invalid bulk length"),
    }
}

/// Reads the request that `bytes` begins with. `size_max`: longest argument; `total_max`: longest request.
#[must_use]
pub fn parse(
    bytes: &[u8],
    size_max: usize,
    total_max: usize,
    ranges: &mut Vec<Range<u32>>,
) -> Parsed {
    ranges.clear();
    match bytes.first() {
        None => return Parsed::Partial,
        Some(b'*') => {}
        Some(_) => return parse_line(bytes, ranges),
    }
    let Some((count, mut at)) = number_line(bytes, 1) else {
        return match bytes.len() > LINE_SIZE_MAX {
            true => Parsed::Broken("ERR Protocol error: too big mbulk count string"),
            false => Parsed::Partial,
        };
    };
    let count = match count {
        Some(count) if count <= ARGUMENTS_MAX => count.max(0),
        _ => return Parsed::Broken("ERR Protocol error: invalid multibulk length"),
    };
    for index in 0..count {
        let (size, begin) = match argument(bytes, at) {
            Ok(Some(found)) => found,
            Ok(None) => return Parsed::Partial,
            Err(what) => return Parsed::Broken(what),
        };
        let end = begin + size;
        if size > size_max || end > total_max {
            let skip = Skip { bytes: size + 2, arguments: count - index - 1 };
            return Parsed::TooLong(begin, skip);
        }
        if bytes.len() < end + 2 {
            return Parsed::Partial;
        }
        let place = |at: usize| u32::try_from(at).expect("requests are shorter than 4 GiB");
        ranges.push(place(begin)..place(end));
        at = end + 2;
    }
    Parsed::Whole(at)
}

/// The reply for [`Parsed::Broken`], given the bytes and ranges of that call of [`parse`].
#[cold]
#[must_use]
pub fn protocol_error(what: &str, bytes: &[u8], ranges: &[Range<u32>]) -> String {
    let first_line = || number_line(bytes, 1).map(|(_, end)| end);
    let found = || bytes.get(ranges.last().map(|it| it.end as usize + 2).or_else(first_line)?);
    match (what == NO_DOLLAR).then(found).flatten() {
        Some(byte) => format!("{what}, got '{}'", char::from(*byte)),
        None => what.to_owned(),
    }
}

/// Calls `visit` with the first key of each request in `bytes`, as far as they are there, and whether it may be
/// written. Only a hint: nothing is checked.
#[inline]
pub fn keys(bytes: &[u8], visit: &mut impl FnMut(&[u8], bool)) {
    let mut at = 0;
    // Counts, sizes and names of the usual commands have one digit or three letters.
    while let Some(
        [b'*', count, b'\r', b'\n', b'$', b'3', b'\r', b'\n', name @ .., b'\r', b'\n', b'$'],
    ) = bytes[at..].first_chunk::<14>()
    {
        at += 13;
        let is_write = !name.eq_ignore_ascii_case(b"GET");
        for index in 1..count.wrapping_sub(b'0') {
            let Some((Some(size), begin)) = number_line(bytes, at + 1) else { return };
            let end = begin + usize::try_from(size).unwrap_or(usize::MAX / 2);
            let Some(argument) = bytes.get(begin..end) else { return };
            if index == 1 {
                visit(argument, is_write);
            }
            at = end + 2;
            if at >= bytes.len() {
                return;
            }
        }
    }
}

#[cold]
fn parse_line(bytes: &[u8], ranges: &mut Vec<Range<u32>>) -> Parsed {
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
        return match bytes.len() > LINE_SIZE_MAX {
            true => Parsed::Broken("ERR Protocol error: too big inline request"),
            false => Parsed::Partial,
        };
    };
    let line = bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]);
    if line.contains(&b'"') || line.contains(&b'\'') {
        return match split_quoted(line) {
            Some(arguments) => Parsed::Quoted(end + 1, arguments),
            None => Parsed::Broken("ERR Protocol error: unbalanced quotes in request"),
        };
    }
    let mut at = 0;
    for word in line.split(u8::is_ascii_whitespace) {
        let place = |at: usize| u32::try_from(at).expect("a line is short");
        if !word.is_empty() {
            ranges.push(place(at)..place(at + word.len()));
        }
        at += word.len() + 1;
    }
    Parsed::Whole(end + 1)
}

/// Words as in a shell: `"..."` with escapes, `'...'` without.
fn split_quoted(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut words, mut rest) = (Vec::new(), line);
    loop {
        while let [first, after @ ..] = rest
            && first.is_ascii_whitespace()
        {
            rest = after;
        }
        if rest.is_empty() {
            return Some(words);
        }
        let mut word = Vec::new();
        while let [first, after @ ..] = rest {
            match first {
                b'"' | b'\'' => {
                    rest = quoted(*first, after, &mut word)?;
                    // A closing quote ends the word.
                    if rest.first().is_some_and(|next| !next.is_ascii_whitespace()) {
                        return None;
                    }
                }
                space if space.is_ascii_whitespace() => break,
                _ => {
                    word.push(*first);
                    rest = after;
                }
            }
        }
        words.push(word);
    }
}

/// Appends what is between quotes, and returns what follows them.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        match rest {
            [b'\\', b'x', high, low, after @ ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                let digit = |it: u8| (it as char).to_digit(16).and_then(|it| u8::try_from(it).ok());
                word.push(digit(*high)? << 4 | digit(*low)?);
                rest = after;
            }
            [b'\\', escaped, after @ ..] if quote == b'"' || *escaped == b'\'' => {
                word.push(match (quote, escaped) {
                    (b'"', b'n') => b'\n',
                    (b'"', b'r') => b'\r',
                    (b'"', b't') => b'\t',
                    (b'"', b'b') => 8,
                    (b'"', b'a') => 7,
                    _ => *escaped,
                });
                rest = after;
            }
            [byte, after @ ..] if *byte == quote => return Some(after),
            [byte, after @ ..] => {
                word.push(*byte);
                rest = after;
            }
            [] => return None,
        }
    }
}
