//! Tests of scripts on an entry, without a node: replies, limits, isolation and the cache.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::cache::{BYTES_MAX, Origin, RedisScripts, SCRIPTS_MAX, ShardScripts};
use super::{CpuClock, Digest, Reader, SOURCE_SIZE_MAX, Script, Writes};
use crate::change::{Call, Data, Entry};
use crate::reply::Reply;
use crate::request::OwnedArguments;

/// The circumstances of a run.
struct Run {
    entry: Entry,
    keys: &'static [&'static str],
    writes: Writes,
    clock: Option<CpuClock>,
    is_resp3: bool,
    is_new_iteration: bool,
}

impl Run {
    fn new() -> Run {
        let (entry, writes) = (Entry::default(), Writes::Allowed);
        Run { entry, keys: &["k"], writes, clock: None, is_resp3: false, is_new_iteration: true }
    }

    /// Returns the reply in the notation of `replies.txt`.
    fn eval(&mut self, source: &str) -> String {
        let digest = Digest::of(source.as_bytes());
        let script = match Script::new(digest, source.as_bytes()) {
            Ok(script) => script,
            Err(error) => return format!("-{error}|"),
        };
        let writes = if script.is_read_only { Writes::ReadOnly } else { self.writes.clone() };
        super::interpreter::set_clock(self.clock);
        if self.is_new_iteration {
            super::begin_iteration();
        }
        let (mut arguments, mut out) = (OwnedArguments::default(), Vec::new());
        ["eval", source, &self.keys.len().to_string()]
            .iter()
            .chain(self.keys)
            .for_each(|it| arguments.push(it.as_bytes()));
        let (arguments, reply) =
            (arguments.as_ref(), &mut Reply { out: &mut out, is_resp3: self.is_resp3 });
        let call = Call { arguments, now_ms: 1500, chance: 7, size_max: 1 << 20, reply };
        super::run(&writes, &mut self.entry, call, &mut Default::default());
        let shown = out.escape_ascii().to_string().replace("\\r\\n", "|").replace("\\n", "\\x0a");
        shown.replace("\\'", "'").replace("\\\"", "\"").replace(&digest.to_string(), "SHA")
    }
}

/// Checks that the code is aborted for this reason, and that the write before it is undone.
#[track_caller]
fn assert_aborted(code: &str, reason: &str) {
    let mut run = Run::new();
    let reply = run.eval(&format!("redis.call('set', KEYS[1], 1) {code}"));
    let is_aborted = reply.starts_with("-ERR ") && reply.contains("; nothing was written.");
    assert!(is_aborted && reply.contains(reason), "{code}: {reply:.200}");
    assert_eq!(run.entry, Entry::default(), "{code}");
    assert_eq!(run.eval("return 1"), ":1|", "after {code}");
}

#[test]
fn replies_equal_those_of_redis() {
    let (mut count, mut differences) = (0, Vec::new());
    for case in include_str!("replies.txt").split("\n\n").skip(1) {
        let lines: Vec<&str> = case.lines().collect();
        let is_shebang = lines[0].starts_with("#!");
        let source = if is_shebang { lines[0].replace("\\n", "\n") } else { lines[0].to_owned() };
        for (is_resp3, expected) in [(false, lines[1]), (true, lines[lines.len() - 1])] {
            let reply = Run { is_resp3, ..Run::new() }.eval(&source);
            if reply != expected {
                differences.push(format!("{source}\n   found {reply}\nexpected {expected}"));
            }
        }
        count += 1;
    }
    assert!(count > 150 && differences.is_empty(), "{count} cases:\n{}", differences.join("\n"));
}

#[test]
fn error_of_the_script_keeps_earlier_writes() {
    let mut run = Run::new();
    let reply = run.eval("redis.call('set', KEYS[1], 'a')\nredis.call('incr', KEYS[1])");
    assert_eq!(
        reply,
        "-ERR value is not an integer or out of range script: SHA, on @user_script:2.|"
    );
    assert_eq!(run.entry.data, Data::Text(b"a".to_vec()));
}

#[test]
fn other_keys_and_unsupported_commands_abort_the_script() {
    assert_aborted("redis.pcall('get', 'other')", "only one key, KEYS[1], but 'get' names");
    assert_aborted("pcall(redis.call, 'del', KEYS[1], 'other')", "only one key");
    assert_aborted("redis.pcall('zadd', KEYS[1], 1, 'a')", "not support the command 'zadd'");
    assert_aborted("redis.pcall('pfadd', KEYS[1], 'a')", "not support the command 'pfadd'");
    assert_aborted("redis.pcall('zrevrangebyscore', KEYS[1], 1, 0)", "not support the command");
    assert_aborted("redis.pcall('keys', '*')", "not support the command 'keys'");
    assert_aborted("redis.pcall('select', 1)", "not support the command 'select'");
    let mut run = Run { keys: &[], ..Run::new() };
    assert!(run.eval("return redis.call('get', 'k')").contains("declares no key"));
    assert_eq!(run.eval("return redis.call('time')"), "*2|$10|1704067201|$6|500000|");
    let mut run = Run { keys: &["a", "b"], ..Run::new() };
    assert_eq!(run.eval("return {redis.call('incr', KEYS[1]), KEYS[2]}"), "*2|:1|$1|b|");
    assert!(run.eval("return redis.call('get', KEYS[2])").contains("only one key"));
}

#[test]
fn writes_need_the_permission() {
    let reader = Reader {
        name: "ann".to_owned(),
        from: None,
        namespace: "redis-0".to_owned(),
        audit: |_, _, _| {},
    };
    let denied = Writes::Denied(Arc::new(reader));
    for (writes, error) in [(denied, "-NOPERM '"), (Writes::ReadOnly, "-ERR Write commands")] {
        let mut run = Run { writes, ..Run::new() };
        assert_eq!(run.eval("return redis.call('exists', KEYS[1])"), ":0|");
        for command in ["'set', KEYS[1], 1", "'del', KEYS[1]", "'delifeq', KEYS[1], 1"] {
            let reply = run.eval(&format!("return redis.call({command})"));
            assert!(reply.starts_with(error) && !run.entry.is_changed, "{reply}");
        }
    }
}

#[test]
fn limits_cannot_be_caught() {
    let endless = "function() while true do end end";
    let greedy = "function() local s = 'x' while true do s = s .. s end end";
    for (body, reason) in [(endless, "steps"), (greedy, "memory")] {
        for catcher in [
            "pcall(F)",
            "pcall(pcall, F)",
            "xpcall(F, F)",
            "xpcall(error, F)",
            "coroutine.resume(coroutine.create(F))",
            "pcall(coroutine.wrap(F))",
            "pcall(string.gsub, 'a', '.', F)",
            "pcall(table.sort, {1, 2}, F)",
        ] {
            assert_aborted(&format!("local F = {body} {catcher} return 1"), reason);
        }
    }
}

#[test]
fn library_functions_count_their_work() {
    let sparse = "local t = {1, 2, 3, 4, [5] = 0, [10] = 0, [20] = 0, [40] = 0, [80] = 0, [160] = 0, [320] = 0, \
        [640] = 0, [1280] = 0, [2560] = 0, [5120] = 0, [10240] = 0, [20480] = 0, [40960] = 0, [81920] = 0, \
        [163840] = 0, [327680] = 0, [655360] = 0, [1310720] = 0, [2621440] = 0, [5242880] = 0}";
    let shared = "local t = {} for i = 1, 15 do t = {t, t, t, t, t, t, t, t} end";
    for code in [
        "string.find(('a'):rep(99), ('a*'):rep(20) .. 'b')",
        "string.find(('a'):rep(1e6), ('a'):rep(5e5) .. 'b', 1, true)",
        "string.gsub(('('):rep(1e6), '%b()', '')",
        "for _ in string.gmatch(('a'):rep(1e6), '.-b') do end",
        "table.insert({}, -2^31, 1)",
        &format!("{sparse} table.foreachi(t, function() end)"),
        &format!("{sparse} table.remove(t, 1)"),
        &format!("{sparse} table.sort(t, function() return false end)"),
        &format!("{shared} return t"),
        &format!("{shared} cjson.encode(t)"),
        &format!("{shared} cmsgpack.pack(t)"),
        "local function f(n) if n > 0 then coroutine.wrap(f)(n - 1) coroutine.wrap(f)(n - 1) end end f(60)",
        "redis.call('set', KEYS[1], ('a'):rep(1e6)) while true do redis.call('setbit', KEYS[1], 0, 1) end",
    ] {
        assert_aborted(code, "steps");
    }
    assert_eq!(Run::new().eval("return (''):rep(2^31 - 1)"), "$0||");
}

#[test]
fn garbage_does_not_exhaust_the_memory_limit() {
    let code = "local s = ('a'):rep(1e6) for i = 1, 100 do local _ = s .. i end return 1";
    assert_eq!(Run::new().eval(code), ":1|");
}

#[test]
fn queue_of_two_thousand_elements_stays_within_the_step_limit() {
    let code = "local t = {} for i = 1, 2000 do table.insert(t, 1, i) end
        for i = 2000, 2, -1 do assert(table.remove(t, 1) == i) end return t";
    assert_eq!(Run::new().eval(code), "*1|:1|");
}

#[test]
fn large_results_are_refused() {
    let list = "local s, t = ('a'):rep(1e6), {} for i = 1, 7000 do t[i] = s end";
    for code in [
        "string.rep('ab', 2^40)",
        "string.gsub(('a'):rep(1e4), '.', ('b'):rep(1e6))",
        &format!("{list} table.concat(t)"),
        &format!("{list} cjson.encode(t)"),
        &format!("{list} redis.call('hset', KEYS[1], unpack(t))"),
        &format!(
            "{list} redis.call('set', KEYS[1], s) for i = 1, #t do t[i] = KEYS[1] end redis.call('mget', unpack(t))"
        ),
    ] {
        assert_aborted(code, "memory");
    }
    assert_aborted(&format!("{list} return t"), "too large");
    assert_aborted("local t = {} t[1] = t return t", "nested too deeply");
    assert_aborted("local t = {} t.map = {[t] = t} return t", "nested too deeply");
    let reply = Run::new().eval("return redis.pcall('set', KEYS[1], ('a'):rep(2^20 + 1))");
    assert!(reply.contains("value-size-max"), "{reply}");
}

#[test]
fn cpu_time_limits_slow_instructions() {
    thread_local!(static READINGS: Cell<u64> = const { Cell::new(0) });
    let clock: CpuClock = || Duration::from_millis(100 * READINGS.replace(READINGS.get() + 1));
    let mut run = Run { clock: Some(clock), ..Run::new() };
    assert_eq!(
        (run.eval("return redis.call('incr', KEYS[1])").as_str(), READINGS.get()),
        (":1|", 0)
    );
    let reply = run.eval("local s = ('a'):rep(1e6) for i = 1, 100 do local _ = s < s end");
    assert!(reply.contains("CPU time"), "{reply}");
}

#[test]
fn scripts_of_one_loop_iteration_share_a_budget() {
    assert_eq!((Run::new().eval("return 1").as_str(), super::must_yield()), (":1|", false));
    let mut run = Run { is_new_iteration: false, ..Run::new() };
    for _ in 0..4 {
        assert!(run.eval("while true do end").contains("steps") && super::must_yield());
    }
    assert!(run.eval("return 1").starts_with("-TRYAGAIN "));
    assert_eq!(Run::new().eval("return 1"), ":1|");
}

#[test]
fn deep_recursion_is_an_error() {
    let deep_json = "cjson.encode(cjson.decode(('['):rep(200) .. (']'):rep(200)))";
    for (code, error) in [
        (
            &*format!(
                "local function f(n) if n == 0 then {deep_json} end string.gsub('a', '.', function() f(n - 1) end) end f(60)"
            ),
            "overflow",
        ),
        ("local t = {} t[1] = t cjson.encode(t)", "excessive nesting (201)"),
        ("cjson.decode(('['):rep(1e5))", "too many nested data structures (201)"),
        ("local function f() coroutine.wrap(f)() end f()", "overflow"),
        ("tostring(setmetatable({}, {__tostring = tostring}))", "overflow"),
        ("string.find(('a'):rep(1e4), ('a?'):rep(1e4))", "too complex"),
        ("cmsgpack.unpack(('\\145'):rep(1e5))", "overflow"),
        ("cmsgpack.unpack(('\\144'):rep(1e4))", "stack"),
        (&format!("return {}1", "(".repeat(10_000)), "too many syntax levels"),
    ] {
        let reply = Run::new().eval(code);
        assert!(reply.starts_with("-ERR ") && reply.contains(error), "{code:.80}: {reply}");
    }
}

#[test]
fn scripts_cannot_reach_files_bytecode_or_finalizers() {
    let names = "io os debug package require module dofile loadfile load loadstring getfenv setfenv newproxy print";
    for name in names.split(' ') {
        assert!(
            Run::new().eval(&format!("return {name}")).contains("nonexistent global"),
            "{name}"
        );
    }
    assert_eq!(Run::new().eval("return {type(string.dump), type(('').dump)}"), "*2|$3|nil|$3|nil|");
    let bytecode = mlua::Lua::new().load("return 1").into_function().unwrap().dump(true);
    let refusal = Script::new(Digest::of(&bytecode), &bytecode).unwrap_err().to_string();
    assert!(refusal.contains("binary chunk"), "{refusal}");
    assert!(Run::new().eval(&" ".repeat(SOURCE_SIZE_MAX + 1)).starts_with("-ERR script too large"));
}

#[test]
fn scripts_leave_nothing_for_later_scripts() {
    // Tries to change each table that a script can name.
    let tables = "{_G, bit, cjson, cmsgpack, coroutine, math, redis, server, string, struct, table, \
        getmetatable(''), getmetatable('').__index, KEYS, ARGV}";
    let change = format!(
        "for _, t in ipairs({tables}) do
            pcall(function() t.left = 1 end) pcall(rawset, t, 'left', 1) pcall(table.insert, t, 2, 1)
            pcall(setmetatable, t, {{__index = {{left = 1}}}}) pcall(function() getmetatable(t).__index.left = 1 end)
        end
        redis.setresp(3) math.randomseed(1) return KEYS.left"
    );
    let look = format!(
        "local found = 0
        for _, t in ipairs({tables}) do
            local is_ok, left = pcall(function() return t.left end)
            if (is_ok and left) or rawget(t, 2) then found = found + 1 end
        end
        return {{found, type(redis.call('get', KEYS[1])), type(('').left), math.random(1e9)}}"
    );
    let before = Run::new().eval(&look);
    assert!(before.starts_with("*4|:0|$7|boolean|$3|nil|"), "{before}");
    assert_eq!(Run::new().eval(&change), ":1|");
    assert_eq!(Run::new().eval(&look), before);
}

#[test]
fn cache_is_shared_and_flushed_for_all_shards() {
    let shared = Arc::new(RedisScripts::default());
    let [mut first, mut second] = [(); 2].map(|()| ShardScripts::new(Arc::clone(&shared)));
    let script = first.load(b"return 1", Origin::Eval).unwrap();
    assert_eq!(script.digest.to_string(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
    assert!(second.find(script.digest).is_some());
    assert!(first.load(b"return +", Origin::Load).is_err());
    assert!(second.find(Digest::of(b"return +")).is_none());
    first.flush();
    assert!(second.find(script.digest).is_none());
}

#[test]
fn cache_evicts_the_oldest_script_of_the_same_origin() {
    for (count, padding) in [(SCRIPTS_MAX, 0), (BYTES_MAX / 60_000, 60_000)] {
        let mut shard = ShardScripts::new(Arc::default());
        let text = |number: usize| format!("return {number} --{:padding$}", "").into_bytes();
        shard.load(b"return 'kept'", Origin::Eval).unwrap();
        let kept = shard.load(b"return 'kept'", Origin::Load).unwrap().digest;
        (0..=count).for_each(|number| drop(shard.load(&text(number), Origin::Eval).unwrap()));
        let is_cached = [0, 1, count].map(|number| shard.find(Digest::of(&text(number))).is_some());
        assert_eq!(is_cached, [false, true, true]);
        assert!(shard.find(kept).is_some());
    }
}

#[test]
fn ifeq_and_delifeq_compare_the_value() {
    let mut run = Run::new();
    for (command, expected) in [
        ("set k a ifeq a", "$-1|"),
        ("set k a ifeq a get", "$-1|"),
        ("delifeq k a", ":0|"),
        ("set k ifeq", "+OK|"),
        ("set k b ifeq x get", "$4|ifeq|"),
        ("set k b ex 9 IFEQ ifeq", "+OK|"),
        ("set k c ifeq b keepttl get", "$1|b|"),
        ("ttl k", ":9|"),
        ("set k d ifeq c nx", "-ERR syntax error|"),
        ("set k d xx ifeq c", "-ERR syntax error|"),
        ("set k d ifeq", "-ERR syntax error|"),
        ("set k d ifeq c ifeq c", "-ERR syntax error|"),
        ("set k d ifeq x ex 0", "-ERR invalid expire time in 'set' command|"),
        ("delifeq k b", ":0|"),
        ("delifeq k c", ":1|"),
        ("hset k f v", ":1|"),
        ("set k a ifeq a", "-WRONGTYPE"),
        ("delifeq k a", "-WRONGTYPE"),
    ] {
        let reply = run.eval(&format!("return redis.pcall('{}')", command.replace(' ', "','")));
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
}
