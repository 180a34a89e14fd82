//! Replies, in RESP2 or RESP3 as the client has asked for.
//!
//! Invariant: a reply is appended as a whole; what differs between the two versions is decided here.

/// Where replies go.
#[derive(Debug)]
pub struct Reply<'a> {
    /// The connection's output.
    pub out: &'a mut Vec<u8>,
    /// Whether the client speaks RESP3.
    pub is_resp3: bool,
}

/// Appends a number in decimal.
#[inline]
pub fn put_number(out: &mut Vec<u8>, number: i64) {
    if let Ok(digit @ 0..=9) = u8::try_from(number) {
        return out.push(b'0' + digit);
    }
    let (mut digits, mut at, mut rest) = ([0u8; 20], 20, number.unsigned_abs());
    while rest > 0 {
        at -= 1;
        digits[at] = b'0' + u8::try_from(rest % 10).unwrap_or(0);
        rest /= 10;
    }
    if number < 0 {
        out.push(b'-');
    }
    out.extend_from_slice(&digits[at..]);
}

impl Reply<'_> {
    #[inline]
    fn line(&mut self, kind: u8, number: i64) {
        self.out.push(kind);
        put_number(self.out, number);
        self.out.extend_from_slice(b"\r\n");
    }

    /// `OK` and the like.
    #[inline]
    pub fn simple(&mut self, text: &str) {
        self.out.push(b'+');
        self.out.extend_from_slice(text.as_bytes());
        self.out.extend_from_slice(b"\r\n");
    }

    /// An error: a code in capitals, and a text. Line ends in it become spaces.
    #[cold]
    pub fn error(&mut self, text: &str) {
        self.out.push(b'-');
        self.out.extend(text.bytes().map(|byte| if byte < b' ' { b' ' } else { byte }));
        self.out.extend_from_slice(b"\r\n");
    }

    /// A number.
    #[inline]
    pub fn integer(&mut self, number: i64) {
        self.line(b':', number);
    }

    /// A count.
    pub fn count(&mut self, count: usize) {
        self.integer(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// The head of a string, whose bytes and line end follow.
    #[inline]
    pub fn bulk_head(&mut self, size: usize) {
        self.line(b'$', i64::try_from(size).unwrap_or(i64::MAX));
    }

    /// A string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.out.reserve(bytes.len() + 16);
        self.bulk_head(bytes.len());
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Text for people, which clients may show as it is.
    pub fn text(&mut self, text: &str) {
        if self.is_resp3 {
            self.line(b'=', i64::try_from(text.len() + 4).unwrap_or(i64::MAX));
            self.out.extend_from_slice(b"txt:");
            self.out.extend_from_slice(text.as_bytes());
            self.out.extend_from_slice(b"\r\n");
        } else {
            self.bulk(text.as_bytes());
        }
    }

    /// A string that is not there.
    #[inline]
    pub fn null(&mut self) {
        self.out.extend_from_slice(if self.is_resp3 { b"_\r\n" } else { b"$-1\r\n" });
    }

    /// A list that is not there.
    pub fn null_array(&mut self) {
        self.out.extend_from_slice(if self.is_resp3 { b"_\r\n" } else { b"*-1\r\n" });
    }

    /// A string, or none.
    pub fn optional(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.null(),
        }
    }

    /// The head of a list, whose elements follow.
    pub fn array(&mut self, count: usize) {
        self.line(b'*', i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// The head of a map of so many pairs, which follow.
    pub fn map(&mut self, count: usize) {
        let count = i64::try_from(count).unwrap_or(i64::MAX / 2);
        if self.is_resp3 { self.line(b'%', count) } else { self.line(b'*', 2 * count) }
    }
}
