//! Splits JSON text into objects, including those in the list `kvs` of an etcd response.
//!
//! etcd prints a whole export as one object on one line, so neither a line nor that object may be held in memory.
//!
//! Invariant: at most two objects of bounded size are in memory. Input that ends inside an object or an array, and
//! text outside of objects, are reported. The caller validates the objects.

use std::io::{self, BufRead};

use crate::cli::import::input::{SKIP_MAX, endless};
use crate::cli::lines::LineError;

/// A part of the text.
pub(super) enum Piece {
    /// An object outside of other objects. Its list `kvs` is empty: the elements were returned before.
    Outer(Vec<u8>),
    /// An element of `kvs`.
    Listed(Vec<u8>),
    Invalid(LineError),
}

/// Reads the pieces of one text.
#[derive(Default)]
pub(super) struct Splitter {
    /// The object that the next byte belongs to.
    object: Option<OpenObject>,
    /// The object whose list `kvs` is being read.
    response: Option<OpenObject>,
    open_arrays: u64,
    /// Stray text has been reported since the last object.
    is_skipping: bool,
}

impl Splitter {
    /// The next piece; `None` at the end. An object above `size_max` is skipped and reported.
    pub(super) fn next(
        &mut self,
        input: &mut impl BufRead,
        size_max: usize,
    ) -> io::Result<Option<Piece>> {
        let mut size = 0;
        while size <= SKIP_MAX {
            let bytes = input.fill_buf()?;
            if bytes.is_empty() {
                let end = std::mem::take(self);
                let is_open = end.object.is_some() || end.response.is_some() || end.open_arrays > 0;
                return Ok(is_open.then_some(Piece::Invalid(LineError::TruncatedExport)));
            }
            let mut rest = bytes.iter();
            let piece = rest.find_map(|byte| self.push(*byte, size_max));
            let read = bytes.len() - rest.len();
            input.consume(read);
            if piece.is_some() {
                return Ok(piece);
            }
            size += read as u64;
        }
        Err(endless())
    }

    fn push(&mut self, byte: u8, size_max: usize) -> Option<Piece> {
        if self.object.is_none() {
            match byte {
                b'{' => (self.object, self.is_skipping) = (Some(OpenObject::default()), false),
                b']' if self.response.is_some() => self.object = self.response.take(),
                b'[' if self.response.is_none() => self.open_arrays += 1,
                b']' if self.open_arrays > 0 => self.open_arrays -= 1,
                _ if is_separator(byte) || self.is_skipping => {}
                _ => {
                    self.is_skipping = true;
                    return Some(Piece::Invalid(LineError::StrayText));
                }
            }
        }
        let object = self.object.as_mut()?;
        let opens_list = byte == b'[' && self.response.is_none() && object.is_before_list();
        object.push(byte, size_max);
        if opens_list {
            self.response = self.object.take();
        }
        let object = self.object.take_if(|object| object.nesting.depth == 0)?;
        Some(match self.response {
            _ if object.text.len() > size_max => Piece::Invalid(LineError::TooLong(size_max)),
            Some(_) => Piece::Listed(object.text),
            None => Piece::Outer(object.text),
        })
    }
}

/// Whether a byte may stand between objects. 0x1e begins a value of a JSON text sequence, 0x1a ends a file on DOS,
/// and the last three are a byte-order mark.
pub(super) fn is_separator(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b',' | 0x1e | 0x1a | 0xef | 0xbb | 0xbf)
}

#[derive(Default)]
struct OpenObject {
    /// Stops growing one byte above the limit.
    text: Vec<u8>,
    nesting: Nesting,
}

impl OpenObject {
    fn push(&mut self, byte: u8, size_max: usize) {
        self.nesting.push(byte);
        if self.text.len() <= size_max {
            self.text.push(byte);
        }
    }

    fn is_before_list(&self) -> bool {
        let name = || self.text.trim_ascii_end().strip_suffix(b":");
        self.nesting.depth == 1
            && !self.nesting.is_in_string
            && name().is_some_and(|name| name.trim_ascii_end().ends_with(b"\"kvs\""))
    }
}

/// Follows the strings and braces of JSON text.
#[derive(Default)]
pub(super) struct Nesting {
    /// Number of open objects.
    pub(super) depth: u64,
    pub(super) is_in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    pub(super) fn push(&mut self, byte: u8) {
        let is_escaped = std::mem::take(&mut self.is_escaped);
        match byte {
            // No string spans lines, so a missing quote does not affect the following lines.
            b'\n' => self.is_in_string = false,
            _ if is_escaped => {}
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => self.is_escaped = byte == b'\\',
            b'{' => self.depth += 1,
            b'}' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
    }
}
