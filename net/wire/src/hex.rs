//! Bytes as hexadecimal text.

/// Two lower-case digits a byte.
#[must_use]
pub fn encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The byte of two digits.
#[must_use]
pub fn byte(high: u8, low: u8) -> Option<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|it| u8::try_from(it).ok());
    Some(digit(high)? << 4 | digit(low)?)
}

/// The bytes of a text of this length; `None` if it is another one, or has something else than digits.
#[must_use]
pub fn decode<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    if text.len() != 2 * N {
        return None;
    }
    for (at, pair) in bytes.iter_mut().zip(text.as_bytes().as_chunks::<2>().0) {
        *at = byte(pair[0], pair[1])?;
    }
    Some(bytes)
}
