//! Filters that distinguish equal keys of different namespaces.

use super::*;

const SESSIONS: NamespaceId = NamespaceId(5);
const KEYS: usize = 200;

fn put_all(world: &World, shard: &TestShard, namespace: NamespaceId, value: &[u8]) {
    for key in (0..KEYS).map(|it| it.to_string()) {
        let mutation = Mutation { namespace, ..mutation(&key, Some(value), 0) };
        let applied =
            shard.apply(&mutation, world.executor.runtime().wall()).expect("the shard works");
        world.run(shard.wait_visible(applied.lsn)).expect("the shard works");
    }
    world.run(shard.flush()).expect("the shard works");
}

/// Reads every key of both namespaces after a prefetch for the other one, and counts the tables that the keys of `NS` pass.
fn tables_passed(world: &World, shard: &TestShard) -> usize {
    let mut passed = 0;
    for key in (0..KEYS).map(|it| it.to_string()) {
        let token = Token::of_key(key.as_bytes(), 3);
        for (namespace, other, value) in [(NS, SESSIONS, b"profile"), (SESSIONS, NS, b"session")] {
            shard.prefetch_reads(&[(token, other), (token, other)]);
            let found =
                world.run(shard.get(token, namespace, key.as_bytes())).expect("the shard works");
            assert_eq!(found.expect("the key exists").value, value);
        }
        passed += shard.explain(token, NS, key.as_bytes()).matches("perhaps").count();
    }
    passed
}

#[test]
fn read_skips_the_new_tables_of_another_namespace_and_finds_keys_in_old_ones() {
    for (is_on, tables) in [(false, 3), (true, 1)] {
        let world = World::new();
        let shard = world.open();
        put_all(&world, &shard, NS, b"profile");
        if is_on {
            shard.filter_by_namespace();
        }
        put_all(&world, &shard, SESSIONS, b"earlier");
        put_all(&world, &shard, SESSIONS, b"session");
        let expected = tables * KEYS..tables * KEYS + KEYS / 10;
        assert!(expected.contains(&tables_passed(&world, &shard)));
        world.run(shard.close()).unwrap();
        drop(shard);
        assert!(expected.contains(&tables_passed(&world, &world.open())));
    }
}
