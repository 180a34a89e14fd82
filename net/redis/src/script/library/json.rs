//! The library `cjson`, with the default settings and the error messages that it has in Redis. Strings are bytes, and
//! need not be UTF-8.

use mlua::{Error, MultiValue, Result, Table, Value};

use crate::script::library::{Functions, NativeCall, type_name};
use crate::script::reply::number_of;

/// Redis allows 1,000 levels, which would take a large part of the stack of a shard.
const DEPTH_MAX: usize = 200;
/// An array is refused as too sparse if it is longer than this and more than half empty.
const SPARSE_LENGTH_MAX: usize = 10;
/// Cost of converting one value.
const VALUE_STEPS: usize = 8;

pub(super) const FUNCTIONS: Functions = &[("decode", decode), ("encode", encode)];

fn check_one_argument(call: &NativeCall<'_>) -> Result<()> {
    if call.values.len() == 1 { Ok(()) } else { Err(call.bad_argument(0, "expected 1 argument")) }
}

fn encode(call: &NativeCall<'_>) -> Result<MultiValue> {
    check_one_argument(call)?;
    let mut encoder = Encoder { call, out: Vec::new() };
    encoder.value(call.get(0), 0)?;
    call.values_of(call.string(&encoder.out)?)
}

struct Encoder<'a> {
    call: &'a NativeCall<'a>,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.call.append(&mut self.out, bytes)
    }

    fn refuse(&self, value: &Value, reason: &str) -> Error {
        self.call.error(format!("Cannot serialise {}: {reason}", type_name(value)))
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.call.state.meter.charge(VALUE_STEPS)?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.put(b"null"),
            Value::Boolean(value) => self.put(if *value { b"true" } else { b"false" }),
            Value::Integer(_) | Value::Number(_) => self.number(value),
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(_) if depth == DEPTH_MAX => {
                Err(self.call.error(format!("Cannot serialise, excessive nesting ({})", depth + 1)))
            }
            Value::Table(table) => match self.array_length(value, table)? {
                0 => self.object(table, depth + 1),
                length => self.array(table, length, depth + 1),
            },
            _ => Err(self.refuse(value, "type not supported")),
        }
    }

    fn number(&mut self, value: &Value) -> Result<()> {
        match self.call.lua.coerce_string(value.clone())? {
            Some(text) if number_of(value).is_some_and(f64::is_finite) => {
                self.put(&text.as_bytes())
            }
            _ => Err(self.refuse(value, "must not be NaN or Inf")),
        }
    }

    fn string(&mut self, mut rest: &[u8]) -> Result<()> {
        self.put(b"\"")?;
        let needs_escape = |byte: &u8| byte.is_ascii_control() || b"\"\\/".contains(byte);
        while let Some(at) = rest.iter().position(needs_escape) {
            self.put(&rest[..at])?;
            match ESCAPES.iter().find(|(_, byte)| *byte == rest[at]) {
                Some((letter, _)) => self.put(&[b'\\', *letter])?,
                None => self.put(format!("\\u{:04x}", rest[at]).as_bytes())?,
            }
            rest = &rest[at + 1..];
        }
        self.put(rest)?;
        self.put(b"\"")
    }

    /// The highest key if all keys are positive integers, and otherwise 0.
    fn array_length(&self, value: &Value, table: &Table) -> Result<usize> {
        let (mut length, mut count) = (0, 0);
        for pair in table.pairs::<Value, Value>() {
            self.call.state.meter.charge(VALUE_STEPS)?;
            let Some(index @ 1..) = pair?.0.as_usize() else { return Ok(0) };
            (length, count) = (length.max(index), count + 1);
        }
        if length > SPARSE_LENGTH_MAX.max(2 * count) {
            return Err(self.refuse(value, "excessively sparse array"));
        }
        Ok(length)
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> Result<()> {
        for index in 1..=length {
            self.put(if index == 1 { b"[" } else { b"," })?;
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.put(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.put(b"{")?;
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            self.put(if index == 0 { b"" } else { b"," })?;
            self.key(&key)?;
            self.value(&value, depth)?;
        }
        self.put(b"}")
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        match key {
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Integer(_) | Value::Number(_) => {
                self.put(b"\"")?;
                self.number(key)?;
                self.put(b"\"")?;
            }
            _ => return Err(self.refuse(key, "table key must be a number or string")),
        }
        self.put(b":")
    }
}

/// The letter after a backslash, and the byte that it stands for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 8),
    (b'f', 12),
    (b'n', b'\n'),
    (b'r', b'\r'),
    (b't', b'\t'),
];

fn decode(call: &NativeCall<'_>) -> Result<MultiValue> {
    check_one_argument(call)?;
    let text = call.bytes(0)?;
    call.state.meter.charge_bytes(text.len())?;
    let mut decoder = Decoder { call, text: &text, at: 0, token_start: 0 };
    let first = decoder.token()?;
    let value = decoder.value(first, 0)?;
    match decoder.token()? {
        Token::End => call.values_of(value),
        token => Err(decoder.unexpected("the end", &token)),
    }
}

enum Token {
    /// One of `{}[]:,`.
    Mark(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

struct Decoder<'a> {
    call: &'a NativeCall<'a>,
    text: &'a [u8],
    at: usize,
    /// Where the last token, or the error in it, begins.
    token_start: usize,
}

impl Decoder<'_> {
    fn unexpected(&self, expected: &str, token: &Token) -> Error {
        let found = match token {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(problem) => problem,
        };
        let position = self.token_start + 1;
        self.call.error(format!("Expected {expected} but found {found} at character {position}"))
    }

    fn value(&mut self, token: Token, depth: usize) -> Result<Value> {
        let (close, separator) = match token {
            Token::Scalar(value) => return Ok(value),
            Token::Mark(b'{' | b'[') if depth == DEPTH_MAX => return Err(self.too_deep()),
            Token::Mark(b'{') => (b'}', "comma or object end"),
            Token::Mark(b'[') => (b']', "comma or array end"),
            token => return Err(self.unexpected("value", &token)),
        };
        let table = self.call.lua.create_table()?;
        let mut token = self.token()?;
        if matches!(token, Token::Mark(mark) if mark == close) {
            return Ok(Value::Table(table));
        }
        let mut index = 0;
        loop {
            index += 1;
            let key = if close == b'}' { self.key(&mut token)? } else { Value::Integer(index) };
            table.raw_set(key, self.value(token, depth + 1)?)?;
            token = match self.token()? {
                Token::Mark(b',') => self.token()?,
                Token::Mark(mark) if mark == close => return Ok(Value::Table(table)),
                token => return Err(self.unexpected(separator, &token)),
            };
        }
    }

    fn too_deep(&self) -> Error {
        let (depth, at) = (DEPTH_MAX + 1, self.at);
        self.call
            .error(format!("Found too many nested data structures ({depth}) at character {at}"))
    }

    /// Takes `token` as a key, and replaces it with the first token of the value.
    fn key(&mut self, token: &mut Token) -> Result<Value> {
        let Token::Scalar(key @ Value::String(_)) = token else {
            return Err(self.unexpected("object key string", token));
        };
        let key = std::mem::take(key);
        *token = match self.token()? {
            Token::Mark(b':') => self.token()?,
            other => return Err(self.unexpected("colon", &other)),
        };
        Ok(key)
    }

    fn token(&mut self) -> Result<Token> {
        self.call.state.meter.charge(VALUE_STEPS)?;
        self.at += self.text[self.at..].iter().take_while(|it| b" \t\n\r".contains(it)).count();
        self.token_start = self.at;
        let rest = &self.text[self.at..];
        let is_in_word = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let word = &rest[..rest.iter().take_while(is_in_word).count()];
        self.at += word.len();
        Ok(match (word, rest.first()) {
            (_, None | Some(0)) => Token::End,
            (_, Some(b'"')) => return self.string(),
            (_, Some(mark @ (b'{' | b'}' | b'[' | b']' | b':' | b','))) => {
                self.at += 1;
                Token::Mark(*mark)
            }
            (b"true", _) => Token::Scalar(Value::Boolean(true)),
            (b"false", _) => Token::Scalar(Value::Boolean(false)),
            (b"null", _) => Token::Scalar(Value::NULL),
            (_, Some(first)) => match parse_number(word) {
                Some(number) if *first != b'.' => Token::Scalar(Value::Number(number)),
                _ if b"+-".contains(first) || first.is_ascii_digit() => {
                    Token::Invalid("invalid number")
                }
                _ => Token::Invalid("invalid token"),
            },
        })
    }

    fn string(&mut self) -> Result<Token> {
        let mut bytes = Vec::new();
        self.at += 1;
        let problem = loop {
            let rest = &self.text[self.at..];
            self.at += match rest {
                [] | [0, ..] => break "unexpected end of string",
                [b'"', ..] => {
                    self.at += 1;
                    return self.call.string(&bytes).map(Token::Scalar);
                }
                [b'\\', b'u', ..] => match unicode_escape(rest) {
                    Some(letter) => {
                        bytes.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                        6 * letter.len_utf16()
                    }
                    None => break "invalid unicode escape code",
                },
                [b'\\', after @ ..] => match ESCAPES.iter().find(|it| after.first() == Some(&it.0))
                {
                    Some((_, byte)) => {
                        bytes.push(*byte);
                        2
                    }
                    None => break "invalid escape code",
                },
                [byte, ..] => {
                    bytes.push(*byte);
                    1
                }
            };
        };
        self.token_start = self.at;
        Ok(Token::Invalid(problem))
    }
}

/// Reads `\uXXXX`, or two such escapes that are a surrogate pair.
fn unicode_escape(text: &[u8]) -> Option<char> {
    let units = text.as_chunks::<6>().0.iter().map_while(|escape| {
        let digits =
            escape.strip_prefix(b"\\u").filter(|it| it.iter().all(u8::is_ascii_hexdigit))?;
        u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    });
    char::decode_utf16(units).next()?.ok()
}

/// Like cjson, also accepts a plus sign, leading zeros, hexadecimal integers, `inf` and `nan`.
fn parse_number(word: &[u8]) -> Option<f64> {
    let word = std::str::from_utf8(word).ok()?;
    let hexadecimal = || i64::from_str_radix(&word.to_lowercase().replacen("0x", "", 1), 16).ok();
    let is_hexadecimal = word.trim_start_matches(['+', '-']).to_lowercase().starts_with("0x");
    if is_hexadecimal { hexadecimal().map(|it| it as f64) } else { word.parse().ok() }
}
