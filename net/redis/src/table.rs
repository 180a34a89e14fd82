//! The commands: names, numbers of arguments, and where their keys are. COMMAND shows the same table.
//!
//! Invariant: sorted by name. A command that is not here is refused, by name where people would look for it.

use super::request::Arguments;

/// How a command is carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// On the value of one key: `change.rs`.
    Key,
    /// On the value of one key, without changing it.
    Read,
    /// On each of several keys.
    Keys,
    /// On the keys of a database.
    Database,
    /// By the connection.
    Connection,
}

macro_rules! commands {
    ($($verb:ident $name:literal $arity:literal $class:ident $first:literal $last:literal $step:literal;)*) => {
        /// A command.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(missing_docs, reason = "the names are those of Redis")]
        pub enum Verb { $($verb,)* }

        /// All commands.
        pub static COMMANDS: &[Command] = &[$(Command {
            verb: Verb::$verb, name: $name, arity: $arity, class: Class::$class,
            first: $first, last: $last, step: $step,
        },)*];
    };
}

/// A command's entry.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// Which it is.
    pub verb: Verb,
    /// Its name, in lower case.
    pub name: &'static str,
    /// Number of arguments with the name; negative: at least so many.
    pub arity: i64,
    /// How it is carried out.
    pub class: Class,
    /// Index of the first key, 0 if there is none.
    pub first: i64,
    /// Of the last one; negative: from the end.
    pub last: i64,
    /// From one key to the next.
    pub step: i64,
}

commands! {
    Acl "acl" -2 Connection 0 0 0;
    Append "append" 3 Key 1 1 1;
    Auth "auth" -2 Connection 0 0 0;
    Bitcount "bitcount" -2 Read 1 1 1;
    Bitpos "bitpos" -3 Read 1 1 1;
    Client "client" -2 Connection 0 0 0;
    Cluster "cluster" -2 Connection 0 0 0;
    Command "command" -1 Connection 0 0 0;
    Config "config" -2 Connection 0 0 0;
    Copy "copy" -3 Database 1 2 1;
    Dbsize "dbsize" 1 Database 0 0 0;
    Decr "decr" 2 Key 1 1 1;
    Decrby "decrby" 3 Key 1 1 1;
    Del "del" -2 Keys 1 -1 1;
    Discard "discard" 1 Connection 0 0 0;
    Echo "echo" 2 Connection 0 0 0;
    Exec "exec" 1 Connection 0 0 0;
    Exists "exists" -2 Keys 1 -1 1;
    Expire "expire" -3 Key 1 1 1;
    Expireat "expireat" -3 Key 1 1 1;
    Expiretime "expiretime" 2 Read 1 1 1;
    Flushall "flushall" -1 Database 0 0 0;
    Flushdb "flushdb" -1 Database 0 0 0;
    Function "function" -2 Connection 0 0 0;
    Get "get" 2 Read 1 1 1;
    Getbit "getbit" 3 Read 1 1 1;
    Getdel "getdel" 2 Key 1 1 1;
    Getex "getex" -2 Key 1 1 1;
    Getrange "getrange" 4 Read 1 1 1;
    Getset "getset" 3 Key 1 1 1;
    Hdel "hdel" -3 Key 1 1 1;
    Hello "hello" -1 Connection 0 0 0;
    Hexists "hexists" 3 Read 1 1 1;
    Hget "hget" 3 Read 1 1 1;
    Hgetall "hgetall" 2 Read 1 1 1;
    Hincrby "hincrby" 4 Key 1 1 1;
    Hincrbyfloat "hincrbyfloat" 4 Key 1 1 1;
    Hkeys "hkeys" 2 Read 1 1 1;
    Hlen "hlen" 2 Read 1 1 1;
    Hmget "hmget" -3 Read 1 1 1;
    Hmset "hmset" -4 Key 1 1 1;
    Hrandfield "hrandfield" -2 Read 1 1 1;
    Hscan "hscan" -3 Read 1 1 1;
    Hset "hset" -4 Key 1 1 1;
    Hsetnx "hsetnx" 4 Key 1 1 1;
    Hstrlen "hstrlen" 3 Read 1 1 1;
    Hvals "hvals" 2 Read 1 1 1;
    Incr "incr" 2 Key 1 1 1;
    Incrby "incrby" 3 Key 1 1 1;
    Incrbyfloat "incrbyfloat" 3 Key 1 1 1;
    Info "info" -1 Connection 0 0 0;
    Keys "keys" 2 Database 0 0 0;
    Lastsave "lastsave" 1 Connection 0 0 0;
    Memory "memory" -2 Read 2 2 1;
    Mget "mget" -2 Keys 1 -1 1;
    Move "move" 3 Database 1 1 1;
    Mset "mset" -3 Keys 1 -1 2;
    Msetnx "msetnx" -3 Keys 1 -1 2;
    Multi "multi" 1 Connection 0 0 0;
    Object "object" -2 Read 2 2 1;
    Persist "persist" 2 Key 1 1 1;
    Pexpire "pexpire" -3 Key 1 1 1;
    Pexpireat "pexpireat" -3 Key 1 1 1;
    Pexpiretime "pexpiretime" 2 Read 1 1 1;
    Ping "ping" -1 Connection 0 0 0;
    Psetex "psetex" 4 Key 1 1 1;
    Pttl "pttl" 2 Read 1 1 1;
    Publish "publish" 3 Connection 0 0 0;
    Quit "quit" -1 Connection 0 0 0;
    Randomkey "randomkey" 1 Database 0 0 0;
    Readonly "readonly" 1 Connection 0 0 0;
    Readwrite "readwrite" 1 Connection 0 0 0;
    Rename "rename" 3 Database 1 2 1;
    Renamenx "renamenx" 3 Database 1 2 1;
    Reset "reset" 1 Connection 0 0 0;
    Role "role" 1 Connection 0 0 0;
    Scan "scan" -2 Database 0 0 0;
    Select "select" 2 Connection 0 0 0;
    Set "set" -3 Key 1 1 1;
    Setbit "setbit" 4 Key 1 1 1;
    Setex "setex" 4 Key 1 1 1;
    Setnx "setnx" 3 Key 1 1 1;
    Setrange "setrange" 4 Key 1 1 1;
    Strlen "strlen" 2 Read 1 1 1;
    Subscribe "subscribe" -2 Connection 0 0 0;
    Substr "substr" 4 Read 1 1 1;
    Time "time" 1 Connection 0 0 0;
    Touch "touch" -2 Keys 1 -1 1;
    Ttl "ttl" 2 Read 1 1 1;
    Type "type" 2 Read 1 1 1;
    Unlink "unlink" -2 Keys 1 -1 1;
    Unwatch "unwatch" 1 Connection 0 0 0;
    Wait "wait" 3 Connection 0 0 0;
    Watch "watch" -2 Connection 1 -1 1;
}

/// Commands of other kinds of data, and what to say of them.
const ABSENT: &[(&str, &[&str])] = &[
    (
        "lists",
        &[
            "lpush",
            "rpush",
            "lpop",
            "rpop",
            "llen",
            "lrange",
            "lindex",
            "lrem",
            "ltrim",
            "blpop",
            "brpop",
            "lmove",
            "rpoplpush",
            "brpoplpush",
            "lset",
            "linsert",
            "lpos",
            "lpushx",
            "rpushx",
            "blmove",
            "lmpop",
            "blmpop",
            "sort",
        ],
    ),
    (
        "sets",
        &[
            "sadd",
            "srem",
            "smembers",
            "sismember",
            "scard",
            "spop",
            "srandmember",
            "sunion",
            "sinter",
            "sdiff",
            "sscan",
            "smove",
            "smismember",
            "sunionstore",
            "sinterstore",
            "sdiffstore",
        ],
    ),
    (
        "sorted sets",
        &[
            "zadd",
            "zrem",
            "zrange",
            "zrangebyscore",
            "zscore",
            "zcard",
            "zincrby",
            "zrank",
            "zcount",
            "zrevrange",
            "zremrangebyscore",
            "zremrangebyrank",
            "zpopmin",
            "zpopmax",
            "bzpopmin",
            "zscan",
            "zrevrank",
            "zmscore",
            "zrevrangebyscore",
            "zrangebylex",
            "zrevrangebylex",
            "zremrangebylex",
            "zlexcount",
            "zrandmember",
            "geoadd",
            "geosearch",
        ],
    ),
    (
        "streams",
        &[
            "xadd",
            "xread",
            "xrange",
            "xlen",
            "xgroup",
            "xreadgroup",
            "xack",
            "xdel",
            "xtrim",
            "xrevrange",
        ],
    ),
    ("HyperLogLogs", &["pfadd", "pfcount", "pfmerge"]),
    ("subscriptions", &["psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "pubsub"]),
    ("functions", &["fcall", "fcall_ro"]),
];

/// Commands that the tool `annulus` or the address for operators has in another form.
const ELSEWHERE: &[(&str, &str)] = &[
    ("save", "`annulus snapshot create` copies the data"),
    ("bgsave", "`annulus snapshot create` copies the data"),
    ("bgrewriteaof", "the log is compacted by itself"),
    ("shutdown", "send the process SIGTERM"),
    ("monitor", "/metrics has counters"),
    ("replicaof", "`annulus serve --join` adds a node"),
    ("slaveof", "`annulus serve --join` adds a node"),
];

/// The command with this name, in any case.
#[inline]
#[must_use]
pub fn find(name: &[u8]) -> Option<&'static Command> {
    if let [b'g' | b'G', b'e' | b'E', b't' | b'T'] = name {
        return Some(&COMMANDS[Verb::Get as usize]);
    }
    if let [b's' | b'S', b'e' | b'E', b't' | b'T'] = name {
        return Some(&COMMANDS[Verb::Set as usize]);
    }
    let mut lower = [0u8; 16];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    let index = COMMANDS.binary_search_by(|it| it.name.as_bytes().cmp(lower)).ok()?;
    COMMANDS.get(index)
}

/// The error for a name that is no command here.
#[must_use]
pub fn unknown(arguments: &Arguments<'_>) -> String {
    let shown = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(128)]).into_owned();
    let name = shown(arguments.get(0));
    let lower = name.to_lowercase();
    if let Some((kind, _)) = ABSENT.iter().find(|(_, names)| names.contains(&lower.as_str())) {
        return format!("ERR unknown command '{name}': Annulus has no {kind}");
    }
    if let Some((_, remedy)) = ELSEWHERE.iter().find(|(known, _)| *known == lower) {
        return format!("ERR unknown command '{name}': {remedy}");
    }
    let mut text = format!("ERR unknown command '{name}', with args beginning with: ");
    for argument in arguments.from(1).iter() {
        if text.len() > 128 {
            break;
        }
        text.push_str(&format!("'{}' ", shown(argument)));
    }
    text
}

impl Command {
    /// Whether it takes so many arguments.
    #[inline]
    #[must_use]
    pub fn takes(&self, count: usize) -> bool {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        if self.arity >= 0 { count == self.arity } else { count >= -self.arity }
    }

    /// Whether it may change something.
    #[must_use]
    pub fn writes(&self) -> bool {
        match self.class {
            Class::Key => true,
            Class::Read | Class::Connection => false,
            Class::Keys => !matches!(self.verb, Verb::Exists | Verb::Mget | Verb::Touch),
            Class::Database => {
                !matches!(self.verb, Verb::Dbsize | Verb::Keys | Verb::Randomkey | Verb::Scan)
            }
        }
    }

    /// The indices of its keys among so many arguments.
    pub fn keys(&self, count: usize) -> impl Iterator<Item = usize> + use<> {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        let last = if self.last < 0 { count + self.last } else { self.last.min(count - 1) };
        let step = usize::try_from(self.step.max(1)).unwrap_or(1);
        let from = if self.first > 0 { self.first } else { last + 1 };
        (from..=last).step_by(step).filter_map(|index| usize::try_from(index).ok())
    }
}
