//! Prefetching is only a hint, wherever a key is.

use super::*;

#[test]
fn prefetching_changes_no_counter_and_no_result() {
    let world = World::new();
    let shard = world.open();
    let keys: Vec<String> = (0..400).map(|number| format!("key-{number}")).collect();
    // A hundred each: in a cached table, in a table on disk only, in memory, and absent.
    let value = |number: usize| vec![7; if number == 50 { 20_000 } else { number }];
    for (number, key) in keys.iter().enumerate().take(300) {
        world.put(&shard, key, &value(number));
        if number == 99 || number == 199 {
            world.run(shard.flush()).unwrap();
        }
    }
    keys[..100].iter().for_each(|key| assert!(world.get(&shard, key).is_some()));
    let tokens = keys.iter().map(|key| Token::of_key(key.as_bytes(), 3));
    let tokens: Vec<Token> = tokens.chain([Token::MIN, Token::MAX]).collect();
    let counters = || (shard.state.cache.borrow().stats(), shard.state.stats.borrow().blocks_read);
    let before = counters();
    assert!(before.0.blocks > 0);

    shard.prefetch(&tokens);
    shard.prefetch_writes(&tokens);
    shard.prefetch_updates(&tokens);

    assert_eq!(counters(), before);
    for (number, key) in keys.iter().enumerate() {
        assert_eq!(world.get(&shard, key), (number < 300).then(|| value(number)));
    }
}

#[test]
fn read_finds_a_table_that_was_added_after_its_prefetch() {
    let world = World::new();
    let shard = world.open();
    let keys = ["a", "b", "c"];
    let tokens = keys.map(|key| Token::of_key(key.as_bytes(), 3));
    for (written, key) in keys.into_iter().enumerate() {
        shard.prefetch_reads(&tokens.map(|token| (token, NS)));
        assert!(shard.state.tables.current().exclusions.get(tokens[2], NS).is_some());
        for (number, key) in keys.into_iter().enumerate() {
            assert_eq!(world.get(&shard, key).is_some(), number < written);
        }
        world.put(&shard, key, b"value");
        world.run(shard.flush()).unwrap();
        assert!(world.get(&shard, key).is_some());
    }
}
