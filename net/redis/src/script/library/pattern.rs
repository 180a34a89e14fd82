//! Matches the patterns of Lua 5.1. Lua's own matcher cannot be interrupted, and its recursion has no limit.
//!
//! Invariant: every comparison is charged, and the depth of recursion is bounded.

use std::ops::Range;

use mlua::{MultiValue, Result, Value};

use crate::script::library::NativeCall;

const CAPTURES_MAX: usize = 32;
const DEPTH_MAX: usize = 200;

#[derive(Clone, Copy, Debug)]
enum Capture {
    /// Its closing parenthesis has not been reached.
    Open(usize),
    Text(usize, usize),
    /// `()`.
    Position(usize),
}

/// A pattern and the text in which it is searched.
pub(super) struct Matcher<'a> {
    call: &'a NativeCall<'a>,
    text: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(call: &'a NativeCall<'a>, text: &'a [u8], pattern: &'a [u8]) -> Result<Self> {
        call.state.meter.charge_bytes(pattern.len())?;
        // In Lua 5.1, a pattern ends at a zero byte.
        let pattern = pattern.split(|byte| *byte == 0).next().unwrap_or_default();
        Ok(Matcher { call, text, pattern, captures: Vec::new() })
    }

    /// Removes a leading `^`. Returns whether there was one.
    pub(super) fn take_anchor(&mut self) -> bool {
        let rest = self.pattern.strip_prefix(b"^");
        self.pattern = rest.unwrap_or(self.pattern);
        rest.is_some()
    }

    /// The first match that starts at one of these positions.
    pub(super) fn find(&mut self, starts: Range<usize>) -> Result<Option<Range<usize>>> {
        for start in starts {
            self.captures.clear();
            if let Some(end) = self.match_rest(start, self.pattern, 0)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// A capture of the last match. If the pattern has no captures, the first one is the whole match.
    pub(super) fn capture(&self, index: usize, whole: &Range<usize>) -> Result<Value> {
        match self.captures.get(index) {
            None if index == 0 => self.call.string(&self.text[whole.clone()]),
            None => Err(self.call.error("invalid capture index")),
            Some(Capture::Open(_)) => Err(self.call.error("unfinished capture")),
            Some(Capture::Text(start, end)) => self.call.string(&self.text[*start..*end]),
            Some(Capture::Position(at)) => Ok(Value::Number((at + 1) as f64)),
        }
    }

    /// All captures of the last match, and at least `count_min`.
    pub(super) fn captures(&self, count_min: usize, whole: &Range<usize>) -> Result<MultiValue> {
        (0..self.captures.len().max(count_min)).map(|index| self.capture(index, whole)).collect()
    }

    /// Matches the rest of the pattern at a position of the text. Returns where the match ends.
    fn match_rest(
        &mut self,
        mut at: usize,
        mut rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(self.call.error("pattern too complex"));
        }
        loop {
            self.call.state.meter.charge(1)?;
            let (end, after) = match rest {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', after @ ..] => {
                    return self.open(Capture::Position(at), at, after, depth);
                }
                [b'(', after @ ..] => return self.open(Capture::Open(at), at, after, depth),
                [b')', after @ ..] => return self.close(at, after, depth),
                [b'%', b'b', open, close, after @ ..] => (self.balanced(at, *open, *close)?, after),
                [b'%', b'b', ..] => return Err(self.call.error("unbalanced pattern")),
                [b'%', b'f', b'[', ..] => {
                    let (set, after) = self.split_class(&rest[2..])?;
                    let previous = at.checked_sub(1).map_or(0, |before| self.text[before]);
                    let next = self.text.get(at).copied().unwrap_or(0);
                    ((!is_in_class(set, previous) && is_in_class(set, next)).then_some(at), after)
                }
                [b'%', b'f', ..] => {
                    return Err(self.call.error("missing '[' after '%f' in pattern"));
                }
                [b'%', digit @ b'0'..=b'9', after @ ..] => (self.repeated(at, *digit)?, after),
                _ => match self.split_class(rest)? {
                    (class, [kind @ (b'?' | b'*' | b'+' | b'-'), after @ ..]) => {
                        return self.quantified(at, class, *kind, after, depth);
                    }
                    (class, after) => (self.accepts(class, at)?.then_some(at + 1), after),
                },
            };
            let Some(end) = end else { return Ok(None) };
            (at, rest) = (end, after);
        }
    }

    /// Splits off the first single-character class: a byte, `%x` or a set.
    fn split_class<'p>(&self, rest: &'p [u8]) -> Result<(&'p [u8], &'p [u8])> {
        let size = match rest {
            [b'%'] => return Err(self.call.error("malformed pattern (ends with '%')")),
            [b'%', ..] => 2,
            [b'[', ..] => {
                // The first member of a set can be `]`.
                let mut at = if rest.get(1) == Some(&b'^') { 2 } else { 1 };
                loop {
                    at += match rest.get(at) {
                        None => return Err(self.call.error("malformed pattern (missing ']')")),
                        Some(b'%') => 2,
                        Some(_) => 1,
                    };
                    if rest.get(at) == Some(&b']') {
                        self.call.state.meter.charge(at / 4)?;
                        break at + 1;
                    }
                }
            }
            _ => 1,
        };
        Ok(rest.split_at(size))
    }

    fn accepts(&self, class: &[u8], at: usize) -> Result<bool> {
        self.call.state.meter.charge(1 + class.len() / 4)?;
        Ok(self.text.get(at).is_some_and(|byte| is_in_class(class, *byte)))
    }

    fn quantified(
        &mut self,
        mut at: usize,
        class: &[u8],
        kind: u8,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if kind == b'-' {
            loop {
                let end = self.match_rest(at, rest, depth + 1)?;
                if end.is_some() || !self.accepts(class, at)? {
                    return Ok(end);
                }
                at += 1;
            }
        }
        let mut count = 0;
        while (kind != b'?' || count == 0) && self.accepts(class, at + count)? {
            count += 1;
        }
        for taken in (usize::from(kind == b'+')..=count).rev() {
            if let Some(end) = self.match_rest(at + taken, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn open(
        &mut self,
        new: Capture,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(self.call.error("too many captures"));
        }
        self.captures.push(new);
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let innermost = self.captures.iter().enumerate().rev().find_map(|(index, it)| match it {
            Capture::Open(start) => Some((index, *start)),
            Capture::Text(..) | Capture::Position(_) => None,
        });
        let (index, start) = innermost.ok_or_else(|| self.call.error("invalid pattern capture"))?;
        self.captures[index] = Capture::Text(start, at);
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(end)
    }

    /// `%b()`.
    fn balanced(&self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut unclosed = 1usize;
        for (index, byte) in self.text.iter().enumerate().skip(at + 1) {
            self.call.state.meter.charge(1)?;
            if *byte == close {
                unclosed -= 1;
            } else if *byte == open {
                unclosed += 1;
            }
            if unclosed == 0 {
                return Ok(Some(index + 1));
            }
        }
        Ok(None)
    }

    /// `%1`.
    fn repeated(&self, at: usize, digit: u8) -> Result<Option<usize>> {
        match digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index))) {
            None | Some(Capture::Open(_)) => Err(self.call.error("invalid capture index")),
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Text(start, end)) => {
                let captured = &self.text[*start..*end];
                self.call.state.meter.charge_bytes(captured.len())?;
                Ok(self.text[at..].starts_with(captured).then_some(at + captured.len()))
            }
        }
    }
}

fn is_in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => is_in_named_class(*name, byte),
        [b'[', b'^', members @ .., b']'] => !is_in_set(members, byte),
        [b'[', members @ .., b']'] => is_in_set(members, byte),
        _ => class == [byte],
    }
}

fn is_in_set(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (is_member, rest) = match members {
            [] => return false,
            [b'%', name, rest @ ..] => (is_in_named_class(*name, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [single, rest @ ..] => (*single == byte, rest),
        };
        if is_member {
            return true;
        }
        members = rest;
    }
}

/// `%a` and the like. A name in upper case is the complement, and any other byte stands for itself.
fn is_in_named_class(name: u8, byte: u8) -> bool {
    let is_member = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_member != name.is_ascii_uppercase()
}
