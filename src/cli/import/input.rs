//! Opens a file and converts it to UTF-8 text: gzip, byte-order marks, UTF-16, code pages.
//!
//! Invariant: a file that is not text is refused with its type and a remedy, from its first [`SAMPLE_SIZE`]
//! bytes and before anything is stored. Memory is bounded for any input: it is unpacked and decoded in
//! pieces.

use std::fs::File;
use std::io::{self, BufReader, Cursor, ErrorKind, Read, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};
use flate2::read::MultiGzDecoder;
use indicatif::ProgressBar;

use crate::cli::Failure;
use crate::cli::import::error::FileError;
use crate::cli::import::progress_bar;

/// Number of bytes from which the type of a file is detected.
pub(super) const SAMPLE_SIZE: usize = 1 << 20;
/// Bytes per read.
const CHUNK_SIZE: usize = 64 << 10;
/// UTF-8's byte-order mark.
pub(in crate::cli) const MARK: &[u8] = b"\xef\xbb\xbf";

/// The file to import, or standard input.
pub(super) struct InputFile {
    /// The name for messages.
    pub(super) name: String,
    /// Shows how much has been read.
    pub(super) bar: ProgressBar,
    file: File,
    /// Where the reading starts in a regular file; `None` for a stream.
    start: Option<u64>,
}

impl InputFile {
    /// Opens a file, or standard input for `-`.
    pub(super) fn open(path: &Path) -> Result<InputFile, Failure> {
        let (name, file) = match path.as_os_str() == "-" {
            true => ("standard input".to_owned(), Stdin::open().map(|stdin| stdin.0)),
            false => (path.display().to_string(), File::open(path)),
        };
        let mut file =
            file.map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?;
        let size = file.metadata().ok().filter(|meta| meta.is_file()).map(|meta| meta.len());
        let bar = match size {
            Some(size) => progress_bar(
                ProgressBar::new(size),
                "{wide_bar} {bytes}/{total_bytes} {msg} {binary_bytes_per_sec} {eta}",
            ),
            None => progress_bar(
                ProgressBar::new_spinner(),
                "{spinner} {bytes} {msg} {binary_bytes_per_sec}",
            ),
        };
        let start = size.and_then(|_| file.stream_position().ok());
        Ok(InputFile { name, bar, file, start })
    }

    /// Whether the input can be read only once.
    pub(super) fn is_stream(&self) -> bool {
        self.start.is_none()
    }

    /// The content, decompressed if it is gzipped. A regular file is read from its start each time.
    pub(super) fn unpack(&self) -> Result<Peeked, Failure> {
        let reopen = || {
            let mut file = self.file.try_clone()?;
            if let Some(start) = self.start {
                file.seek(SeekFrom::Start(start))?;
            }
            Ok(Stdin(file))
        };
        self.bar.reset();
        reopen()
            .map_err(FileError::Read)
            .and_then(|file| unpack(Box::new(self.bar.wrap_read(file)), self.is_stream()))
            .map_err(|why| Failure::usage(format!("{} {why}", self.name)))
    }
}

/// Maximum length of a line or entry that is skipped: a longer one means that there are no line ends.
pub(super) const SKIP_MAX: u64 = 1 << 30;

/// The error for input beyond [`SKIP_MAX`].
pub(super) fn endless() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a line does not end within 1 GiB")
}

/// A reader that keeps the beginning of its input for inspection.
pub(super) struct Peeked {
    head: Cursor<Vec<u8>>,
    /// Nothing follows `head`.
    is_whole: bool,
    rest: Box<dyn Read>,
}

impl Peeked {
    /// Reads the beginning. From a stream only until there is a line, to avoid waiting for slow input.
    fn new(rest: Box<dyn Read>, is_stream: bool) -> io::Result<Peeked> {
        let mut input = Peeked { head: Cursor::default(), is_whole: false, rest };
        input.extend_until(|head, new| {
            is_stream && (head.starts_with(GZIP) || new.contains(&b'\n'))
        })?;
        Ok(input)
    }

    /// Waits until the beginning contains this many lines, if it has room for them.
    pub(super) fn extend_to_lines(&mut self, lines: u64) -> io::Result<()> {
        let count = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == b'\n').count() as u64;
        let mut found = count(self.head.get_ref());
        if found >= lines {
            return Ok(());
        }
        self.extend_until(|_, new| {
            found += count(new);
            found >= lines
        })
    }

    /// Waits until the beginning contains the end of a JSON object, if it has room for that.
    pub(super) fn extend_to_object(&mut self) -> io::Result<()> {
        if self.head.get_ref().contains(&b'}') {
            return Ok(());
        }
        self.extend_until(|_, new| new.contains(&b'}'))
    }

    /// Waits until the beginning is as long as that of a regular file.
    pub(super) fn extend_fully(&mut self) -> io::Result<()> {
        self.extend_until(|_, _| false)
    }

    /// Adds to the beginning until it is full or `is_enough`, which receives the beginning and its newest part.
    fn extend_until(&mut self, mut is_enough: impl FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        let (head, mut chunk) = (self.head.get_mut(), vec![0; CHUNK_SIZE]);
        while !self.is_whole && head.len() < SAMPLE_SIZE {
            let read = match self.rest.read(&mut chunk) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                read => read?,
            };
            head.extend_from_slice(&chunk[..read]);
            self.is_whole = read == 0;
            if is_enough(head, &chunk[..read]) {
                break;
            }
        }
        Ok(())
    }

    /// The beginning, and whether it is the whole input.
    pub(super) fn sample(&self) -> (&[u8], bool) {
        (self.head.get_ref(), self.is_whole)
    }
}

impl Read for Peeked {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.head.read(buffer)? {
            0 if !buffer.is_empty() && !self.is_whole => {
                *self.head.get_mut() = Vec::new();
                self.rest.read(buffer)
            }
            read => Ok(read),
        }
    }
}

/// Returns the content of a file, decompressed if it is gzipped.
pub(super) fn unpack(file: Box<dyn Read>, is_stream: bool) -> Result<Peeked, FileError> {
    let input = Peeked::new(file, is_stream).map_err(FileError::Read)?;
    if !input.sample().0.starts_with(GZIP) {
        return Ok(input);
    }
    let unpacked = MultiGzDecoder::new(BufReader::with_capacity(CHUNK_SIZE, input));
    Peeked::new(Box::new(unpacked), is_stream).map_err(FileError::Gzip)
}

/// Returns the text of an unpacked file. `encoding` is the one given by the user; a byte-order mark overrides it.
///
/// # Errors
/// It cannot be read, or is not text: names its type and a remedy.
pub(super) fn text_of(
    input: Peeked,
    is_stream: bool,
    encoding: Option<&'static Encoding>,
) -> Result<Peeked, FileError> {
    let (head, is_whole) = input.sample();
    if let Some((kind, remedy)) = other_than_text(head) {
        return Err(FileError::Unsupported { kind, remedy });
    }
    let marked = Encoding::for_bom(head).map(|(encoding, _)| encoding);
    match marked.or(encoding).or_else(|| encoding_of(head, is_whole)) {
        None => Ok(input),
        // Byte-order marks of UTF-8 are removed line by line, and invalid UTF-8 is reported with its line.
        Some(encoding) if encoding == UTF_8 => Ok(input),
        Some(encoding) => {
            let decoded = Decoded {
                encoded: input,
                decoder: encoding.new_decoder_with_bom_removal(),
                bytes: Vec::new(),
                text: Cursor::new(Vec::new()),
                has_ended: false,
            };
            Peeked::new(Box::new(decoded), is_stream).map_err(FileError::Read)
        }
    }
}

const GZIP: &[u8] = b"\x1f\x8b\x08";

/// The type of a file that is not text, and a remedy.
fn other_than_text(head: &[u8]) -> Option<(&'static str, &'static str)> {
    const AS_CSV: &str = "save it as `CSV UTF-8` in the spreadsheet program, and import that";
    const CONVERT_ADVICE: &str = "convert it to JSON lines, CSV or TSV first";
    const AS_UTF8: &str = "save it as UTF-8";
    const KNOWN: &[(&[u8], &str, &str)] = &[
        (GZIP, "gzipped twice", "unpack it with `gzip -dc FILE | annulus import -`"),
        (
            b"\x28\xb5\x2f\xfd",
            "compressed with zstd",
            "unpack it with `zstd -dc FILE | annulus import -`",
        ),
        (b"\xfd7zXZ\0", "compressed with xz", "unpack it with `xz -dc FILE | annulus import -`"),
        (
            b"\x04\x22\x4d\x18",
            "compressed with lz4",
            "unpack it with `lz4 -dc FILE | annulus import -`",
        ),
        (
            b"\x1f\x9d",
            "compressed with compress",
            "unpack it with `gzip -dc FILE | annulus import -`",
        ),
        (b"7z\xbc\xaf\x27\x1c", "a 7z archive", "unpack it, and import the files in it"),
        (b"Rar!\x1a\x07", "a RAR archive", "unpack it, and import the files in it"),
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "an old Excel workbook (xls)", AS_CSV),
        (b"PAR1\x15", "a Parquet file", CONVERT_ADVICE),
        (b"Obj\x01", "an Avro file", CONVERT_ADVICE),
        (b"ARROW1\0\0", "an Arrow file", CONVERT_ADVICE),
        (
            b"SQLite format 3\0",
            "an SQLite database",
            "write its rows as CSV: `sqlite3 -csv FILE 'select ...'`",
        ),
        (b"%PDF-", "a PDF document", CONVERT_ADVICE),
        (b"\x7fELF", "a program", CONVERT_ADVICE),
        (b"\x89PNG\r\n", "an image", "store it as one value: `annulus put KEY --file FILE`"),
        (b"\xff\xd8\xff", "an image", "store it as one value: `annulus put KEY --file FILE`"),
        (b"\xff\xfe\0\0", "text in UTF-32", AS_UTF8),
        (b"\0\0\xfe\xff", "text in UTF-32", AS_UTF8),
    ];
    let has = |part: &[u8]| head[..head.len().min(8192)].windows(part.len()).any(|it| it == part);
    if let Some((_, what, remedy)) = KNOWN.iter().find(|(begin, _, _)| head.starts_with(begin)) {
        return Some((what, remedy));
    }
    match head {
        [b'P', b'K', 3 | 5, 4 | 6, ..] if has(b"xl/") || has(b"[Content_Types].xml") => {
            Some(("an Excel workbook (xlsx)", AS_CSV))
        }
        [b'P', b'K', 3 | 5, 4 | 6, ..] if has(b"opendocument") => {
            Some(("an OpenDocument file (ods)", AS_CSV))
        }
        [b'P', b'K', 3 | 5, 4 | 6, ..] => {
            Some(("a ZIP archive", "unpack it with `unzip -p FILE | annulus import -`"))
        }
        [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, 0x59, ..] => {
            Some(("compressed with bzip2", "unpack it with `bzip2 -dc FILE | annulus import -`"))
        }
        _ if head.get(16..24) == Some(b"\xed\xda\x0c\xed\x02\0\0\0") => Some((
            "an etcd snapshot or another Bolt database",
            "import the output of `etcdctl get '' --prefix -w json` with --format etcd",
        )),
        _ if head.starts_with(b"meta.json\0") && has(b"state.bin\0") => Some((
            "a Consul snapshot",
            "import the output of `consul kv export` with --format consul",
        )),
        _ if head.get(257..262) == Some(b"ustar") => {
            Some(("a tar archive", "unpack it with `tar -xOf FILE | annulus import -`"))
        }
        _ => None,
    }
}

/// Detects an encoding other than UTF-8, if that is certain: UTF-16, by its byte-order mark or its zero
/// bytes.
fn encoding_of(head: &[u8], is_whole: bool) -> Option<&'static Encoding> {
    if let Some((encoding, _)) = Encoding::for_bom(head) {
        return Some(encoding);
    }
    if is_whole && !head.len().is_multiple_of(2) {
        return None;
    }
    // In UTF-16 line ends, tabs and digits have a zero byte, always on the same side.
    let pairs = head.as_chunks::<2>().0;
    let first = pairs.iter().filter(|pair| pair[0] == 0).count();
    let second = pairs.iter().filter(|pair| pair[1] == 0).count();
    // Some characters have a zero byte on the other side.
    let encoding = match (first, second) {
        (0.., 2..) if first * 4 < second => UTF_16LE,
        (2.., 0..) if second * 4 < first => UTF_16BE,
        _ => return None,
    };
    // A pair of surrogates may be cut by the end of the sample.
    let (text, is_broken) = encoding.decode_without_bom_handling(&head[..head.len() & !1]);
    let is_text = |c: char| !c.is_control() || matches!(c, '\t' | '\r' | '\n');
    let whole_text = text.strip_suffix('\u{fffd}').unwrap_or(&text);
    let is_broken = is_broken && whole_text.contains('\u{fffd}');
    (!is_broken && whole_text.chars().all(is_text) && whole_text.contains(['\t', '{', ',', ';']))
        .then_some(encoding)
}

/// Text in another encoding, as UTF-8. Invalid input is an error, never replaced by a question mark.
struct Decoded {
    encoded: Peeked,
    decoder: Decoder,
    /// Read, but not decoded yet.
    bytes: Vec<u8>,
    text: Cursor<Vec<u8>>,
    has_ended: bool,
}

impl Decoded {
    fn decode_more(&mut self) -> io::Result<()> {
        let at = self.bytes.len();
        self.bytes.resize(at + CHUNK_SIZE, 0);
        let read = self.encoded.read(&mut self.bytes[at..]);
        self.bytes.truncate(at + *read.as_ref().unwrap_or(&0));
        self.has_ended = read? == 0;
        let wrong = || io::Error::new(ErrorKind::InvalidData, "its text is damaged or cut off");
        let mut text = std::mem::take(self.text.get_mut());
        // At most three bytes for two, or for one of a code page, and space for a last character.
        text.resize(3 * self.bytes.len() + 16, 0);
        let (result, read, written) =
            self.decoder.decode_to_utf8_without_replacement(&self.bytes, &mut text, self.has_ended);
        if matches!(result, DecoderResult::Malformed(..)) {
            return Err(wrong());
        }
        debug_assert_eq!(result, DecoderResult::InputEmpty);
        text.truncate(written);
        self.bytes.drain(..read);
        self.text = Cursor::new(text);
        Ok(())
    }
}

impl Read for Decoded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.text.read(buffer)?;
            if read > 0 || buffer.is_empty() || self.has_ended {
                return Ok(read);
            }
            self.decode_more()?;
        }
    }
}

/// Standard input. If the parent process has made it non-blocking, reads are retried.
pub(in crate::cli) struct Stdin(File);

impl Stdin {
    /// The standard input of this process.
    pub(in crate::cli) fn open() -> io::Result<Stdin> {
        io::stdin().as_fd().try_clone_to_owned().map(|fd| Stdin(File::from(fd)))
    }
}

impl Read for Stdin {
    #[expect(clippy::disallowed_methods, reason = "a tool may sleep; no shard runs here")]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                read => return read,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_overrides_the_given_encoding() {
        let file = "\u{feff}a,caf\u{e9}\n".as_bytes();
        let input = unpack(Box::new(file), false).unwrap();
        let text = text_of(input, false, Some(encoding_rs::WINDOWS_1252)).unwrap();
        assert_eq!(text.sample().0, file);
    }
}
