//! The client's side of the Redis protocol, version 2: commands as bytes, and replies from bytes.
//!
//! Invariant: it shares no code with the server, so an error in the server's encoding is not cancelled out.

/// A reply of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reply {
    /// A status, such as `OK`, or a string.
    Text(String),
    /// An error, with its prefix.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A null string or a null array.
    Null,
    /// An array.
    Array(Vec<Reply>),
}

impl Reply {
    /// A status or a string.
    #[must_use]
    pub fn text(text: &str) -> Reply {
        Reply::Text(text.to_owned())
    }

    /// Removes the first reply from `input`, if it has arrived completely.
    ///
    /// # Panics
    /// When the bytes are not a reply.
    pub fn take(input: &mut Vec<u8>) -> Option<Reply> {
        let mut rest = std::str::from_utf8(input).expect("all keys and values are ASCII");
        let reply = parse(&mut rest)?;
        let used = input.len() - rest.len();
        input.drain(..used);
        Some(reply)
    }
}

fn parse(rest: &mut &str) -> Option<Reply> {
    let (line, after) = rest.split_once("\r\n")?;
    *rest = after;
    let (kind, text) = line.split_at(1);
    let size = || text.parse::<usize>().expect("a size");
    Some(match kind {
        "+" => Reply::text(text),
        "-" => Reply::Error(text.to_owned()),
        ":" => Reply::Integer(text.parse().expect("an integer")),
        "$" | "*" if text == "-1" => Reply::Null,
        "$" => {
            let (string, after) = rest.split_at_checked(size() + 2)?;
            *rest = after;
            Reply::text(string.strip_suffix("\r\n").expect("a string ends its line"))
        }
        "*" => Reply::Array((0..size()).map(|_| parse(rest)).collect::<Option<_>>()?),
        _ => panic!("invalid reply {line:?}"),
    })
}

/// Appends a command to `out`.
pub fn encode(arguments: &[&str], out: &mut Vec<u8>) {
    out.extend(format!("*{}\r\n", arguments.len()).bytes());
    for argument in arguments {
        out.extend(format!("${}\r\n{argument}\r\n", argument.len()).bytes());
    }
}
