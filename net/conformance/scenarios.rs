//! What the server does, and which outcomes a driver may tell.

/// How the server misbehaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerFault {
    None,
    /// Replies come in pieces of a few bytes.
    Pieces,
    /// An event stands before each reply.
    Events,
    /// Each request is refused once, with a pause to keep.
    Busy,
    /// A write of `gone` is made, and never answered.
    Silence,
    /// The connection ends instead of the first answer about `gone`.
    Cut,
    /// The server drains after the first write, and takes new connections.
    Drain,
    /// All connections end, and nobody listens for a moment, after the first write.
    Restart,
    /// Each answer takes a part of a second.
    Slow,
    /// After the first write another node has all partitions.
    Move,
    /// Keys that are numbers are answered with that status.
    Statuses,
}

/// What a driver has to tell.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Expected {
    One(&'static str),
    Either(&'static [&'static str]),
}

use Expected::{Either, One};

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) fault: ServerFault,
    pub(crate) steps: &'static [(&'static str, Expected)],
}

/// How often the conversation writes its key.
pub(crate) const WRITES_OF_CONVERSATION: u32 = 3;

const CONVERSATION: &[(&str, Expected)] = &[
    ("get a", One("absent")),
    ("put a 1", One("ok")),
    ("get a", One("value 1")),
    ("put a LONG", One("ok")),
    ("get a", One("value LONG")),
    ("delete a", One("ok")),
    ("get a", One("absent")),
];

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "values", fault: ServerFault::None, steps: CONVERSATION },
    Scenario { name: "replies in pieces", fault: ServerFault::Pieces, steps: CONVERSATION },
    Scenario { name: "events to ignore", fault: ServerFault::Events, steps: CONVERSATION },
    Scenario { name: "busy once, with a pause", fault: ServerFault::Busy, steps: CONVERSATION },
    Scenario {
        name: "a write without an answer",
        fault: ServerFault::Silence,
        steps: &[("put a 1", One("ok")), ("put gone 1", One("perhaps")), ("get a", One("value 1"))],
    },
    Scenario {
        name: "a connection that ends",
        fault: ServerFault::Cut,
        steps: &[
            ("put a 1", One("ok")),
            ("put gone 1", One("perhaps")),
            ("get a", Either(&["value 1", "not-started"])),
            ("get a", One("value 1")),
        ],
    },
    Scenario { name: "slow answers", fault: ServerFault::Slow, steps: CONVERSATION },
    Scenario {
        name: "partitions that move",
        fault: ServerFault::Move,
        steps: &[
            ("put a 1", One("ok")),
            ("get a", One("value 1")),
            // A client asks for the new map within a second, not at once.
            ("sleep 1500", One("ok")),
            ("get a", One("value 1")),
            ("sleep 500", One("ok")),
            ("put late 1", One("ok")),
            ("get a", One("value 1")),
        ],
    },
    Scenario {
        name: "a server that drains",
        fault: ServerFault::Drain,
        steps: &[("put a 1", One("ok")), ("get a", One("value 1")), ("put b 1", One("ok"))],
    },
    Scenario {
        name: "a server that starts again",
        fault: ServerFault::Restart,
        steps: &[
            ("put a 1", One("ok")),
            ("get a", Either(&["value 1", "not-started"])),
            ("sleep 1000", One("ok")),
            ("get a", One("value 1")),
            ("put b 1", One("ok")),
        ],
    },
    Scenario {
        name: "statuses by their class",
        fault: ServerFault::Statuses,
        steps: &[
            ("put 64 1", One("refused")),
            ("put 90 1", One("refused")),
            ("put 99 1", One("not-started")),
            ("put 120 1", One("not-started")),
            ("put 128 1", One("perhaps")),
            ("put 200 1", One("perhaps")),
        ],
    },
];
