//! Passes over the values that Annulus cannot store: lists, sets, sorted sets, streams, arrays and module types.
//!
//! Invariant: nothing is kept in memory, and each loop iteration consumes input, so a false count ends at the end
//! of the file.

use std::io::Read;

use super::RdbError;
use super::input::Input;

/// Size of a stream entry's ID.
const ID_SIZE: u64 = 16;
/// Size of a time or of a binary floating-point number.
const WORD_SIZE: u64 = 8;

/// Skips a value with this type code. Returns the name of its type, as the Redis command TYPE does.
pub(super) fn value<R: Read>(input: &mut Input<R>, code: u8) -> Result<String, RdbError> {
    let (name, skipped) = match code {
        1 | 14 => ("list", each(input, Input::skip_string)),
        10 => ("list", input.skip_string()),
        // Each node starts with its kind.
        18 => ("list", each(input, |input| input.length().and_then(|_| input.skip_string()))),
        2 => ("set", each(input, Input::skip_string)),
        11 | 20 => ("set", input.skip_string()),
        3 => ("zset", each(input, member_with_text_score)),
        5 => {
            ("zset", each(input, |input| input.skip_string().and_then(|()| input.skip(WORD_SIZE))))
        }
        12 | 17 => ("zset", input.skip_string()),
        15 => ("stream", stream(input, 1)),
        19 => ("stream", stream(input, 2)),
        21 => ("stream", stream(input, 3)),
        26 => ("stream", stream(input, 4)),
        27 => ("stream", stream(input, 5)),
        28 => ("array", array(input)),
        7 => return module(input),
        _ => return Err(input.unknown_type(code)),
    };
    skipped.map(|()| name.to_owned())
}

/// Skips a module's ID and data. Returns the name of its type: 9 characters in the high 54 bits of the ID.
pub(super) fn module<R: Read>(input: &mut Input<R>) -> Result<String, RdbError> {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let id = input.length()?;
    module_data(input)?;
    let character = |at: u32| ALPHABET[usize::from((id >> (58 - 6 * at)).to_le_bytes()[0] & 0x3f)];
    Ok((0..9).map(character).map(char::from).collect())
}

/// Skips the data that modules have attached to the next key.
pub(super) fn key_metadata<R: Read>(input: &mut Input<R>) -> Result<(), RdbError> {
    each(input, |input| input.skip(4).and_then(|()| module_data(input)))
}

/// Skips a count, and that many elements.
fn each<R: Read>(
    input: &mut Input<R>,
    mut element: impl FnMut(&mut Input<R>) -> Result<(), RdbError>,
) -> Result<(), RdbError> {
    (0..input.length()?).try_for_each(|_| element(input))
}

fn module_data<R: Read>(input: &mut Input<R>) -> Result<(), RdbError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => input.skip_lengths(1)?,
            3 => input.skip(4)?,
            4 => input.skip(WORD_SIZE)?,
            5 => input.skip_string()?,
            _ => return Err(input.damaged("invalid module data")),
        }
    }
}

fn member_with_text_score<R: Read>(input: &mut Input<R>) -> Result<(), RdbError> {
    input.skip_string()?;
    match input.byte()? {
        // NaN and the infinities have no text.
        253.. => Ok(()),
        size => input.skip(size.into()),
    }
}

fn array<R: Read>(input: &mut Input<R>) -> Result<(), RdbError> {
    let count = input.length()?;
    // A flag, and if it is set, the position of the last insertion.
    if input.length()? != 0 {
        input.skip_lengths(1)?;
    }
    (0..count).try_for_each(|_| {
        // The index of the element precedes its kind.
        input.skip_lengths(1)?;
        match input.length()? {
            0 | 3 => input.skip_string(),
            1 | 2 => input.skip(WORD_SIZE),
            _ => Err(input.damaged("invalid array element")),
        }
    })
}

/// Skips a stream in revision 1 to 5 of its encoding.
fn stream<R: Read>(input: &mut Input<R>, revision: u8) -> Result<(), RdbError> {
    // Blocks of entries, each after its first ID.
    each(input, |input| input.skip_string().and_then(|()| input.skip_string()))?;
    // The length and the last ID. Revision 2 adds two IDs and a counter.
    input.skip_lengths(if revision >= 2 { 8 } else { 3 })?;
    each(input, |input| consumer_group(input, revision))?;
    if revision >= 4 {
        // Idempotent producers: two settings, the messages of each producer with their IDs, and two counters.
        input.skip_lengths(2)?;
        each(input, |input| {
            input.skip_string()?;
            each(input, |input| input.skip_string().and_then(|()| input.skip_lengths(2)))
        })?;
        input.skip_lengths(2)?;
    }
    Ok(())
}

fn consumer_group<R: Read>(input: &mut Input<R>, revision: u8) -> Result<(), RdbError> {
    // The name and the last delivered ID. Revision 2 adds a counter.
    input.skip_string()?;
    input.skip_lengths(if revision >= 2 { 3 } else { 2 })?;
    // Pending entries, each with the time and number of its deliveries.
    each(input, |input| input.skip(ID_SIZE + WORD_SIZE).and_then(|()| input.skip_lengths(1)))?;
    // Consumers, each with one or two times and its pending IDs.
    each(input, |input| {
        input.skip_string()?;
        input.skip(if revision >= 3 { 2 * WORD_SIZE } else { WORD_SIZE })?;
        each(input, |input| input.skip(ID_SIZE))
    })?;
    if revision >= 5 {
        // IDs that consumers have returned with XNACK.
        each(input, |input| input.skip(ID_SIZE))?;
    }
    Ok(())
}
