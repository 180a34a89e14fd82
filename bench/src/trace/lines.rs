//! Splits a text file into numbered lines, in the encodings and line endings that common programs write.
//!
//! Invariant: at most one line of `LINE_SIZE_MAX` bytes is held in memory.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use super::{LineError, TraceError};

const LINE_SIZE_MAX: usize = 64 << 10;

/// The first bytes of compressed files, with the program that decompresses them.
const COMPRESSED: [(&[u8], &str); 4] =
    [(b"\x28\xb5\x2f\xfd", "zstd"), (b"\x1f\x8b", "gzip"), (b"\xfd7zX", "xz"), (b"BZh", "bzip2")];

pub(super) struct Lines {
    input: BufReader<Box<dyn Read>>,
    /// Whether the previous line ended with CR, so that a following LF belongs to it.
    is_after_cr: bool,
    /// The current line without its ending, and its number from 1.
    pub(super) line: Vec<u8>,
    pub(super) number: u64,
}

impl Lines {
    pub(super) fn new(mut input: Box<dyn Read>) -> Result<Lines, TraceError> {
        let mut start = Vec::new();
        input.by_ref().take(4).read_to_end(&mut start)?;
        if let Some((_, program)) = COMPRESSED.iter().find(|(magic, _)| start.starts_with(magic)) {
            return Err(TraceError::Compressed(program));
        }
        let after = |mark_size: usize| -> Box<dyn Read> {
            Box::new(Cursor::new(start[mark_size..].to_vec()).chain(input))
        };
        let utf16 = |input, unit| -> Box<dyn Read> {
            Box::new(Utf16 { input: BufReader::new(input), unit })
        };
        let input = match start[..] {
            [b'P', b'K', 3, 4] => return Err(TraceError::Zip),
            [0xef, 0xbb, 0xbf, ..] => after(3),
            [0xff, 0xfe, ..] => utf16(after(2), u16::from_le_bytes as fn([u8; 2]) -> u16),
            [0xfe, 0xff, ..] => utf16(after(2), u16::from_be_bytes),
            _ => after(0),
        };
        let input = BufReader::with_capacity(LINE_SIZE_MAX, input);
        Ok(Lines { input, is_after_cr: false, line: Vec::new(), number: 0 })
    }

    /// Reads the next line; false at the end of the file.
    pub(super) fn advance(&mut self) -> Result<bool, TraceError> {
        self.line.clear();
        self.number += 1;
        loop {
            let bytes = match self.input.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            };
            let Some(&first) = bytes.first() else { return Ok(!self.line.is_empty()) };
            if std::mem::take(&mut self.is_after_cr) && first == b'\n' {
                self.input.consume(1);
                continue;
            }
            let end = bytes.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let size = end.unwrap_or(bytes.len());
            if self.line.len() + size > LINE_SIZE_MAX {
                return Err(TraceError::Line(self.number, LineError::TooLong));
            }
            self.line.extend_from_slice(&bytes[..size]);
            self.is_after_cr = bytes.get(size) == Some(&b'\r');
            self.input.consume(size + usize::from(end.is_some()));
            if end.is_some() {
                return Ok(true);
            }
        }
    }
}

/// Converts UTF-16 to UTF-8. Unpaired surrogates become the replacement character.
struct Utf16 {
    input: BufReader<Box<dyn Read>>,
    unit: fn([u8; 2]) -> u16,
}

impl Utf16 {
    fn next_unit(&mut self) -> io::Result<Option<u16>> {
        let mut bytes = [0; 2];
        match self.input.read_exact(&mut bytes) {
            Ok(()) => Ok(Some((self.unit)(bytes))),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Read for Utf16 {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        // Two units become at most six bytes.
        assert!(out.len() >= 6, "only a buffered reader calls this");
        let mut size = 0;
        while out.len() - size >= 6 {
            let Some(first) = self.next_unit()? else { break };
            let second = if (0xd800..0xdc00).contains(&first) { self.next_unit()? } else { None };
            for letter in char::decode_utf16([first].into_iter().chain(second)) {
                let letter = letter.unwrap_or(char::REPLACEMENT_CHARACTER);
                size += letter.encode_utf8(&mut out[size..]).len();
            }
        }
        Ok(size)
    }
}
