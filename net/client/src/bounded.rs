//! Reads input of unknown size, such as a file, a pipe or `/dev/zero`, up to a limit.
//!
//! Invariant: at most one byte more than the limit is read. Input beyond the limit is an error of the kind
//! [`io::ErrorKind::FileTooLarge`] that names the limit; it is never truncated.

use std::io::{self, BufRead, Read};

/// Limit of a file with settings or credentials, in bytes.
pub const SMALL_FILE_SIZE_MAX: usize = 1 << 20;

/// Checks a size that is known in advance.
///
/// # Errors
/// The size exceeds the limit.
pub fn check(size: u64, size_max: usize) -> io::Result<()> {
    if size <= size_max as u64 {
        return Ok(());
    }
    let limit = match size_max % (1 << 20) {
        0 => format!("{} MiB", size_max >> 20),
        _ => format!("{size_max} bytes"),
    };
    Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("too large: the limit is {limit}")))
}

/// Reads all of the input.
///
/// # Errors
/// Those of the input, or it has more than `size_max` bytes.
pub fn read(input: impl Read, size_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(size_max as u64 + 1).read_to_end(&mut bytes)?;
    check(bytes.len() as u64, size_max).map(|()| bytes)
}

/// Reads all of the input as text.
///
/// # Errors
/// As [`read`], or the input is not UTF-8.
pub fn read_text(input: impl Read, size_max: usize) -> io::Result<String> {
    String::from_utf8(read(input, size_max)?)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "the text is not valid UTF-8"))
}

/// Reads the next line, without its newline; `None` at the end of the input.
///
/// # Errors
/// Those of the input, or the line has more than `size_max` bytes.
pub fn read_line(input: &mut impl BufRead, size_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    let count = input.take(size_max as u64 + 1).read_until(b'\n', &mut line)?;
    line.pop_if(|last| *last == b'\n');
    check(line.len() as u64, size_max).map(|()| (count > 0).then_some(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_of_exactly_the_limit_is_read_and_endless_input_is_refused() {
        assert_eq!(read(&b"abc"[..], 3).unwrap(), b"abc");
        let mut endless = io::repeat(0).take(100);
        let error = read(&mut endless, 3).unwrap_err();
        assert_eq!((error.kind(), endless.limit()), (io::ErrorKind::FileTooLarge, 96));
        assert_eq!(error.to_string(), "too large: the limit is 3 bytes");
    }

    #[test]
    fn line_limit_excludes_the_newline() {
        let mut input = &b"abc\n\nab"[..];
        for line in [Some(&b"abc"[..]), Some(b""), Some(b"ab"), None] {
            assert_eq!(read_line(&mut input, 3).unwrap().as_deref(), line);
        }
        assert!(read_line(&mut &b"abcd\n"[..], 3).is_err());
    }
}
