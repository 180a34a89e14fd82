//! How the Redis clients of one shard share the time for scripts, and which transactions they may run.

use super::*;
use crate::metadata::namespaces::Settings;

/// Uses up the time of one loop iteration.
const HEAVY: &str = "'for i = 1, 500000 do end return 1'";
const SHORT: ConnectionKey = ConnectionKey(0);

#[derive(Default)]
struct Outputs(BTreeMap<ConnectionKey, Vec<u8>>);

impl Wires for Outputs {
    fn out(&mut self, connection: ConnectionKey) -> Option<&mut Vec<u8>> {
        Some(self.0.entry(connection).or_default())
    }
    fn unsent(&self, _connection: ConnectionKey) -> usize {
        0
    }
    fn resume(&mut self, _connection: ConnectionKey) {}
    fn close(&mut self, _connection: ConnectionKey) {}
}

struct RedisShard {
    world: World,
    outputs: Outputs,
}

impl RedisShard {
    /// A shard with the connections 0 to 3.
    fn new() -> RedisShard {
        let (mut world, mut schema) = (World::new(), Schema::new(Compression::Lz4));
        schema.create("redis-0", &Settings::sloppy(), Compression::Lz4).unwrap();
        world.server.set_schema(Rc::new(schema));
        world.server.serve_redis_scripts(Arc::default());
        (0..4).for_each(|it| world.server.accepted_redis(ConnectionKey(it), None, false));
        let mut shard = RedisShard { world, outputs: Outputs::default() };
        shard.turn();
        // Until a connection has had a reply, it reserves the largest one, which is all the memory of this shard.
        for connection in (0..4).map(ConnectionKey) {
            shard.send(connection, "EVAL 'return 1' 1 k");
            shard.turn();
            assert_eq!(shard.replies(connection), [":1"]);
        }
        shard
    }

    fn send(&mut self, connection: ConnectionKey, command: &str) {
        let (bytes, out) = (format!("{command}\r\n"), self.outputs.out(connection).unwrap());
        self.world.server.received_redis(connection, bytes.as_bytes(), out, 0);
    }

    fn turn(&mut self) {
        let runtime = self.world.executor.runtime();
        self.world.executor.run(runtime.sleep_until(runtime.now().after_nanos(1_000_000)));
        self.world.server.tick(runtime.now());
        self.world.server.turn(&mut self.outputs, &mut self.world.collector, &mut NoLinks);
    }

    /// Takes the lines that a connection has received.
    fn replies(&mut self, connection: ConnectionKey) -> Vec<String> {
        let out = self.outputs.0.remove(&connection).unwrap_or_default();
        String::from_utf8(out).unwrap().lines().map(str::to_owned).collect()
    }
}

/// Lets three clients each keep `depth` commands in flight, and returns how many of those complete while a fourth
/// client waits for one command.
fn overtaking(heavy: impl Fn(usize) -> String, depth: usize, short: &str) -> usize {
    let (mut shard, mut numbers, mut completed) = (RedisShard::new(), 0.., 0);
    let mut in_flight = [0; 3];
    for iteration in 0..40 {
        for (connection, in_flight) in (1..).map(ConnectionKey).zip(&mut in_flight) {
            let replies = shard.replies(connection);
            assert!(replies.iter().all(|it| it.starts_with(':')), "{replies:?}");
            completed += replies.len();
            for number in numbers.by_ref().take(depth + replies.len() - *in_flight) {
                shard.send(connection, &heavy(number));
            }
            *in_flight = depth;
        }
        if iteration == 4 {
            shard.send(SHORT, short);
            completed = 0;
        }
        if let [reply] = &shard.replies(SHORT)[..] {
            assert_eq!(reply, ":1");
            return completed;
        }
        shard.turn();
    }
    panic!("{completed} scripts have overtaken `{short}`, which still waits");
}

#[test]
fn script_waits_for_few_scripts_of_other_clients() {
    for short in ["EVAL 'return 1' 1 lock", "EVAL_RO 'return 1' 1 lock", "EVAL 'return 1' 0"] {
        let counts = [
            overtaking(|number| format!("EVAL {HEAVY} 1 k{number}"), 1, short),
            overtaking(|number| format!("EVAL {HEAVY} 1 k{number}"), 50, short),
            overtaking(|number| format!("EVAL_RO {HEAVY} 1 k{number}"), 1, short),
            overtaking(|_| format!("EVAL {HEAVY} 0"), 1, short),
        ];
        assert!(counts.iter().all(|count| *count <= 6), "{short}: {counts:?}");
    }
}

/// Lets three clients each send a command at the same time, and checks that not all get their reply at once.
fn assert_staggered(shard: &mut RedisShard, command: impl Fn(u64) -> String) {
    (1..4).for_each(|number| shard.send(ConnectionKey(number), &command(number)));
    let counts = (0..40).map(|_| {
        shard.turn();
        let replies = (1..4).map(|number| shard.replies(ConnectionKey(number)));
        replies.filter(|lines| lines.last().is_some_and(|it| it == ":1")).count()
    });
    let counts: Vec<usize> = counts.collect();
    assert!(counts.iter().sum::<usize>() == 3 && !counts.contains(&3), "{counts:?}");
}

#[test]
fn script_that_shares_a_batch_with_a_plain_command_waits_for_its_turn() {
    let mut shard = RedisShard::new();
    shard.send(SHORT, "INCR k1\r\nINCR k2\r\nINCR k3");
    assert_staggered(&mut shard, |number| format!("EVAL {HEAVY} 1 k{number}"));
}

#[test]
fn script_of_a_transaction_that_only_reads_waits_for_its_turn() {
    let mut shard = RedisShard::new();
    (1..4).for_each(|it| shard.send(ConnectionKey(it), &format!("MULTI\r\nEVAL_RO {HEAVY} 1 k")));
    assert_staggered(&mut shard, |_| "EXEC".to_owned());
}

#[test]
fn strict_multi_refuses_exactly_the_transactions_that_are_not_atomic() {
    let mut shard = RedisShard::new();
    let last_line = |shard: &mut RedisShard, commands: &str| {
        shard.send(SHORT, &commands.replace('|', "\r\n"));
        (0..100).for_each(|_| shard.turn());
        shard.replies(SHORT).pop().unwrap()
    };
    assert_eq!(last_line(&mut shard, "MULTI|INCR a|INCR b|EXEC"), ":1");
    for commands in
        ["MULTI|INCR c|INCR c|EXEC", "MSET c 1 d 1", "WATCH c|INCR d|MULTI|GET a|GET b|EXEC"]
    {
        last_line(&mut shard, commands);
    }
    assert_eq!(shard.world.server.timing_metrics().redis_non_atomic_transactions, 2);
    shard.world.server.require_atomic_redis_transactions();
    for commands in [
        "MULTI|INCR a|INCR b|EXEC",
        "MULTI|MGET a b|EXEC",
        "MULTI|INCR a|SELECT 1|INCR a|EXEC",
        "MULTI|INCR a|EVAL 'return 1' 1 b|EXEC",
        "MULTI|RENAME a b|EXEC",
        "MULTI|FLUSHDB|EXEC",
        "WATCH b|MULTI|GET a|EXEC",
    ] {
        let reply = last_line(&mut shard, commands);
        assert!(reply.starts_with("-EXECABORT") && reply.contains("strict"), "{commands}: {reply}");
    }
    assert_eq!(last_line(&mut shard, "WATCH a|MULTI|PING|INCR a|INCR a|EXEC"), ":3");
    assert_eq!(last_line(&mut shard, "MULTI|PING|EXEC"), "+PONG");
    assert_eq!(last_line(&mut shard, "DEL a b"), ":2");
}

#[test]
fn scripts_that_need_another_key_or_type_are_counted() {
    let mut shard = RedisShard::new();
    for (call, count) in
        [("'get', KEYS[1]", 0), ("'get'", 0), ("'get', KEYS[2]", 1), ("'lpop', KEYS[1]", 2)]
    {
        shard.send(SHORT, &format!("EVAL \"return redis.pcall({call})\" 2 a b"));
        (0..100).for_each(|_| shard.turn());
        assert_eq!(shard.world.server.timing_metrics().redis_refused_scripts, count, "{call}");
    }
}
