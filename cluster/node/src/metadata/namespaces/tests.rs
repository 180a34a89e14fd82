//! The schema's rules, the format of its file, and crashes while it is saved.

use std::collections::BTreeMap;
use std::path::Path;

use annulus_engine::disk::Disk;
use annulus_engine::error::Result;

use super::*;
use crate::metadata::upgrade::Feature;

fn schema() -> Schema {
    let mut schema = Schema::new(Compression::Lz4);
    let settings = Settings {
        mode: Some(Mode::Siblings),
        dc: Some(BTreeMap::from([("east".into(), 3), ("west".into(), 2)])),
        ttl_ms: Some(60_000),
        w: Some(Level::Count(1)),
        r: Some(Level::Quorum),
        ..Settings::default()
    };
    schema.create("carts", &settings, Compression::Zstd).unwrap();
    schema
}

fn decode(bytes: &[u8]) -> Result<Schema> {
    Schema::decode(bytes, Path::new(FILE_NAME))
}

#[test]
fn schema_round_trips_with_padding() {
    let schema = schema();
    let mut bytes = schema.encode();
    assert_eq!(decode(&bytes).unwrap(), schema);
    bytes.resize(4096, 0);
    assert_eq!(decode(&bytes).unwrap(), schema);
}

#[test]
fn golden_schema_file_stays_readable() {
    // Golden: the file of a node with `default` alone.
    let bytes = Schema::new(Compression::None).encode();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let golden = "414e4c534e4d535002000000\
        1b00000001000000000000000800000001000000\
        00000000000000000000000000000000000000000000000000000000f15f468f\
        00000000000000000000000003fefe0101000700\
        64656661756c74";
    assert_eq!(hex, golden);
}

#[test]
fn flipped_bits_and_truncation_are_errors() {
    let bytes = schema().encode();
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&flipped).is_err(), "bit {bit}");
    }
    for len in 0..bytes.len() {
        assert!(decode(&bytes[..len]).is_err(), "{len} bytes");
    }
}

#[test]
fn ids_are_never_reused() {
    let mut schema = schema();
    let first = schema.drop("carts").unwrap();
    let second = schema.create("carts", &Settings::default(), Compression::None).unwrap();
    assert!(second > first);
    assert!(schema.is_dropped(first) && !schema.is_dropped(second));
    let reread = decode(&schema.encode()).unwrap();
    assert!(reread.is_dropped(first) && !reread.is_dropped(NamespaceId(99)));
    assert!(reread.epoch() == 4);
}

#[test]
fn invalid_settings_are_refused_and_change_nothing() {
    let mut schema = schema();
    let before = schema.clone();
    let invalid = |settings: Settings| {
        let mut copy = before.clone();
        let refused = copy.set("carts", &settings);
        assert!(matches!(refused, Err(Refusal::Invalid(_))), "{settings:?}: {refused:?}");
        assert_eq!(copy, before);
    };
    let none = Settings::default;
    invalid(Settings { n: Some(0), ..none() });
    invalid(Settings { n: Some(17), ..none() });
    invalid(Settings { n: Some(3), ..none() });
    invalid(Settings { w: Some(Level::Count(6)), ..none() });
    invalid(Settings { mode: Some(Mode::Lww), ..none() });
    invalid(Settings { ttl_ms: Some(u64::MAX), ..none() });
    invalid(Settings { dc: Some(BTreeMap::from([("a b".into(), 3)])), ..none() });
    invalid(Settings { dc: Some(BTreeMap::from([("a".into(), 255), ("b".into(), 9)])), ..none() });
    assert!(matches!(schema.drop(DEFAULT_NAME), Err(Refusal::Invalid(_))));
    assert_eq!(schema.drop("x"), Err(Refusal::NotFound("x".into())));
    let again = schema.create("carts", &none(), Compression::None);
    assert_eq!(again, Err(Refusal::Exists("carts".into())));
    for name in ["", "a b", "a/b", "ä", &"x".repeat(65)] {
        assert!(schema.create(name, &none(), Compression::None).is_err(), "{name}");
    }
    assert_eq!(schema, before);
}

#[test]
fn equal_replication_shares_a_group() {
    let mut schema = Schema::new(Compression::None);
    let dc = |copies: [(&str, u8); 2]| Some(copies.map(|(dc, n)| (dc.to_owned(), n)).into());
    let both =
        Settings { dc: dc([("a", 3), ("b", 2)]), mode: Some(Mode::Lww), ..Settings::default() };
    let each = Settings { w: Some(Level::Each), ..both.clone() };
    let other = Settings { dc: dc([("a", 2), ("b", 3)]), ..both.clone() };
    for (name, settings) in [("both", &both), ("each", &each), ("other", &other)] {
        schema.create(name, settings, Compression::None).unwrap();
    }
    let info = |name| {
        let it = schema.by_name(name).unwrap();
        (it.n, it.w, it.r, it.id.placement_group().index())
    };
    assert_eq!(info("both"), (5, Level::Quorum, Level::Quorum, 1));
    assert_eq!(info("each"), (5, Level::Each, Level::Quorum, 1));
    assert_eq!(info("other"), (5, Level::Quorum, Level::Quorum, 2));
    assert_eq!(info("default"), (3, Level::Quorum, Level::Quorum, 0));
}

fn settings(json: &str) -> Settings {
    serde_json::from_str(json).unwrap()
}

#[test]
fn new_namespace_is_linearizable_unless_a_setting_requires_lww() {
    use {Availability::*, Mode::*};
    let created = |json| {
        let mut schema = Schema::of_new_cluster(Compression::None);
        let id = schema.create("a", &settings(json), Compression::None)?;
        Ok::<_, Refusal>(schema.get(id).map(|it| (it.mode, it.availability)).unwrap())
    };
    for (json, expected) in [
        ("{}", (Linearizable, Cp)),
        (r#"{"w":"all","r":"2"}"#, (Linearizable, Cp)),
        (r#"{"n":1,"w":"one","availability":"cp"}"#, (Linearizable, Cp)),
        (r#"{"dc":{"a":3}}"#, (Linearizable, Cp)),
        (r#"{"w":"one"}"#, (Lww, Cp)),
        (r#"{"n":5,"r":"2"}"#, (Lww, Cp)),
        (r#"{"r":"local"}"#, (Lww, Cp)),
        (r#"{"availability":"ap"}"#, (Lww, Ap)),
        (r#"{"mode":"lww"}"#, (Lww, Cp)),
        (r#"{"mode":"siblings"}"#, (Siblings, Cp)),
    ] {
        assert_eq!(created(json), Ok(expected), "{json}");
    }
    assert!(created(r#"{"dc":{"a":3,"b":3}}"#).unwrap_err().to_string().contains("--mode"));
    assert!(created(r#"{"mode":"linearizable","availability":"ap"}"#).is_err());
}

#[test]
fn change_of_one_setting_weakens_no_other() {
    let mut schema = Schema::new(Compression::None);
    schema.set("default", &settings(r#"{"dc":{"a":2,"b":2}}"#)).unwrap();
    assert_eq!(schema.by_name("default").map(|it| [it.w, it.r]), Some([Level::Quorum; 2]));

    let mut schema = Schema::new(Compression::None);
    schema.set("default", &settings(r#"{"w":"2","r":"2"}"#)).unwrap();
    for json in [r#"{"n":4}"#, r#"{"n":5,"w":"2"}"#, r#"{"dc":{"a":3,"b":3}}"#] {
        assert!(schema.set("default", &settings(json)).is_err(), "{json}");
    }
    schema.set("default", &settings(r#"{"n":5,"w":"2","r":"2"}"#)).unwrap();

    // A linearizable namespace would ignore these.
    let mut schema = Schema::of_new_cluster(Compression::None);
    for json in [r#"{"w":"one"}"#, r#"{"r":"local"}"#, r#"{"availability":"ap"}"#] {
        let refusal = schema.set("default", &settings(json)).unwrap_err().to_string();
        assert!(refusal.contains("ns truncate default --mode lww"), "{refusal}");
    }
    schema.raise(Feature::Conversions.level());
    schema.set("default", &settings(r#"{"w":"2","r":"2"}"#)).unwrap();
    schema.set("default", &settings(r#"{"n":5}"#)).unwrap();
    schema.truncate_to("default", Some(Mode::Lww)).unwrap();
    assert_eq!(schema.by_name("default").map(|it| [it.w, it.r]), Some([Level::Quorum; 2]));
}

#[test]
fn conversion_replaces_every_id_but_that_of_default() {
    let mut schema = Schema::new(Compression::None);
    schema.raise(Feature::Conversions.level() - 1);
    assert!(schema.truncate_to("default", Some(Mode::Linearizable)).is_err());
    schema.raise(Feature::Conversions.level());
    schema.set("default", &settings(r#"{"w":"one","r":"all","ttl_ms":9}"#)).unwrap();
    schema.create("chat", &settings(r#"{"mode":"lww"}"#), Compression::None).unwrap();
    enable_items(&mut schema, "chat").unwrap();
    schema.truncate("default,chat").unwrap();
    let before = schema.clone();
    schema.truncate_to("default,chat", Some(Mode::Linearizable)).unwrap();
    for old in before.iter() {
        let new = schema.by_name(&old.name).unwrap();
        assert!(new.id > old.id && new.id.has_items() == old.id.has_items());
        assert!(schema.first_id(new.id) == new.id && schema.resolve(old.id).is_none());
    }
    for _ in 0..2 {
        let default = schema.resolve(NamespaceId(0)).unwrap();
        let expected = r#"{"n":3,"w":"quorum","r":"all","mode":"linearizable","availability":"cp",
            "compression":"none","ttl_ms":9,"dc":{}}"#;
        assert_eq!(default.settings(), settings(expected));
        assert!(schema.is_dropped(NamespaceId(0)));
        assert_eq!(decode(&schema.encode()).unwrap(), schema);
        schema.truncate_to("default", Some(Mode::Linearizable)).unwrap();
    }
}

#[test]
fn placement_groups_are_limited_to_eight_and_reused() {
    let mut schema = in_two_data_centres();
    let n = |n| Settings { n: Some(n), ..Settings::default() };
    let mut make = |name: &str, copies| schema.create(name, &n(copies), Compression::None);
    for (at, copies, placement_group) in
        [(0, 1, 1), (1, 2, 2), (2, 4, 3), (3, 5, 4), (4, 6, 5), (5, 7, 6)].into_iter().chain([
            (6, 8, 7),
            (7, 3, 0),
            (8, 1, 1),
        ])
    {
        assert_eq!(
            make(&format!("ns-{at}"), copies).unwrap().placement_group().index(),
            placement_group
        );
    }
    let refused = make("nine", 9).unwrap_err().to_string();
    assert!(refused.contains("all 8 sets of partitions are in use"), "{refused}");
    assert_eq!(schema.map().unwrap().placement_groups, 8);
    let gone = schema.drop("ns-2").unwrap();
    let id = schema.create("nine", &n(9), Compression::None).unwrap();
    assert!(id.placement_group() == gone.placement_group() && id != gone);
    assert!(decode(&schema.encode()).unwrap() == schema);
}

#[test]
fn replicas_need_nodes_in_their_data_centre() {
    let member = |id: u32| annulus_cluster::NodeInfo {
        id: annulus_cluster::NodeId(id),
        peer: format!("h:{id}"),
        client: String::new(),
        dc: if id < 4 { "a" } else { "b" }.to_owned(),
        rack: "rack1".to_owned(),
        weight: annulus_cluster::Weight::ONE,
    };
    let map = ClusterMap::found(1, 2, 6, (1..=4).map(member).collect());
    let mut schema = Schema::new(Compression::None).founded(map);
    let to = |dc: &str| Settings {
        dc: Some(BTreeMap::from([("a".to_owned(), 2), (dc.to_owned(), 1)])),
        ..Settings::sloppy()
    };
    let refused = schema.create("far", &to("c"), Compression::None).unwrap_err().to_string();
    assert!(refused.contains("data centre `c`"), "{refused}");
    schema.create("far", &to("b"), Compression::None).unwrap();
    let fewer = Settings { dc: Some(BTreeMap::from([("a".to_owned(), 2)])), ..to("b") };
    schema.clone().set("far", &fewer).unwrap();
    let leave = |node| {
        let leave = crate::commands::change::SchemaChange::parse("members.leave", node).unwrap();
        leave.apply(&schema, Compression::None)
    };
    let (_, why) = leave("{\"node\":4}").unwrap_err();
    assert!(why.contains("last node in `b`"), "{why}");
    assert!(leave("{\"node\":1}").is_ok());
}

/// Six members, of which three are in each data centre.
fn in_two_data_centres() -> Schema {
    let member = |id: u32| annulus_cluster::NodeInfo {
        id: annulus_cluster::NodeId(id),
        peer: format!("h:{id}"),
        client: String::new(),
        dc: if id < 4 { "a" } else { "b" }.to_owned(),
        rack: "rack1".to_owned(),
        weight: annulus_cluster::Weight::ONE,
    };
    let map = ClusterMap::found(1, 2, 6, (1..=6).map(member).collect());
    Schema::new(Compression::None).founded(map)
}

#[test]
fn replication_change_applies_to_all_namespaces_of_a_group() {
    let mut schema = in_two_data_centres();
    let near = Settings { dc: Some([("a".to_owned(), 3)].into()), ..Settings::default() };
    let both = Settings {
        dc: Some([("a".to_owned(), 3), ("b".to_owned(), 3)].into()),
        ..Settings::default()
    };
    schema.set("default", &near).unwrap();
    assert!(!schema.map().unwrap().is_settled(), "one namespace is all there are");
    let registers = Settings { mode: Some(Mode::Linearizable), ..Settings::default() };
    schema.create("bank", &registers, Compression::None).unwrap();
    let bank = schema.by_name("bank").unwrap();
    assert_eq!(bank.copies(), schema.by_name("default").unwrap().copies(), "as all others");
    for one in ["default", "bank"] {
        let refused = schema.set(one, &both).unwrap_err().to_string();
        assert!(refused.contains("`annulus ns set default,bank`"), "{refused}");
    }
    let before = schema.map().unwrap().generation;
    schema.set("default,bank", &both).unwrap();
    assert_eq!(schema.map().unwrap().generation, before + 1);
    assert!(schema.iter().all(|it| it.n == 6 && it.dc.len() == 2));
    assert_eq!(schema.set("default,x", &both), Err(Refusal::NotFound("x".into())));
}

/// A node that is a replica of one group must not count as having seen the writes of another, whose records it lacks.
#[test]
fn replication_change_moves_no_partitions_of_other_groups() {
    let mut schema = in_two_data_centres();
    let copies = |n| Settings { n: Some(n), ..Settings::default() };
    let few = schema.create("few", &copies(1), Compression::None).unwrap();
    assert!(schema.map().unwrap().is_settled() && few.placement_group().index() == 1);
    schema.set("few", &copies(2)).unwrap();
    let map = schema.map().unwrap();
    let topology = annulus_cluster::Topology::of_map(
        annulus_cluster::NodeId(1),
        map,
        schema.placement_groups(),
    );
    let topology = topology.unwrap();
    for partition in map.partitions() {
        let is_same = topology.is_same_on(partition, 0, map.last());
        assert_eq!(is_same, partition.placement_group(map.partition_bits).index() == 0);
        assert_eq!(
            topology.replicas(partition).len(),
            if is_same { 3 } else { 1 },
            "nothing moved yet"
        );
    }
}

#[test]
fn linearizable_namespace_is_cp() {
    let mut schema = Schema::new(Compression::None);
    let settings = Settings { mode: Some(Mode::Linearizable), ..Settings::default() };
    let id = schema.create("bank", &settings, Compression::None).unwrap();
    assert_eq!(schema.get(id).unwrap().availability, Availability::Cp);
    let ap = Settings { availability: Some(Availability::Ap), ..Settings::default() };
    assert!(schema.set("bank", &ap).is_err());
}

#[test]
fn consistency_levels_count_replicas() {
    for (text, n, count) in [
        ("one", 3, 1),
        ("quorum", 3, 2),
        ("quorum", 4, 3),
        ("all", 5, 5),
        ("2", 3, 2),
        ("local", 3, 2),
    ] {
        let level: Level = text.parse().unwrap();
        assert_eq!((level.of(n), level.to_string().as_str()), (count, text));
    }
    for text in ["", "0", "17", "most", "-1"] {
        assert!(text.parse::<Level>().is_err(), "{text}");
    }
}

#[test]
fn crash_while_saving_leaves_old_or_new_schema() {
    use annulus_engine::sim::{SimDisk, SimDiskOptions, SimExecutor};
    let (old, new) = (Schema::new(Compression::Lz4), schema());
    let dir = Path::new("data");
    for power_lost_at in 0..40 {
        let executor = SimExecutor::new(power_lost_at);
        let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::default());
        executor.run(async {
            disk.create_dir(dir).await.unwrap();
            disk.sync_dir(Path::new("")).await.unwrap();
            old.save(&disk, dir).await.unwrap();
        });
        disk.cut_power_at(disk.op_count() + 1 + power_lost_at);
        let saved = executor.try_run(async { new.save(&disk, dir).await });
        let restarted = SimExecutor::new(1);
        let disk = disk.crash_onto(&restarted.runtime(), power_lost_at);
        let found = restarted.run(Schema::load(&disk, dir)).unwrap().unwrap();
        let durable = matches!(saved, Ok(Ok(())));
        assert!(found == new || (found == old && !durable), "at {power_lost_at}");
    }
}

#[test]
fn dropping_a_namespace_never_turns_authentication_off() {
    use crate::metadata::users::{cluster_right, right};
    let mut schema = schema();
    schema.raise(Feature::Users.level());
    let secret = StoredSecret { hash: SecretHash([1; 32]), until: WallMicros(0) };
    let namespaces = BTreeMap::from([(schema.by_name("carts").unwrap().id, right::ALL)]);
    let rights = Rights { cluster: cluster_right::JOIN, everywhere: 0, namespaces };
    schema.add_user("shop", secret, rights, WallMicros(0)).unwrap();
    let before = schema.clone();
    assert!(schema.drop("carts").unwrap_err().to_string().contains("authentication off"));
    assert_eq!(schema, before);
    schema.add_user("ann", secret, Rights::default(), WallMicros(0)).unwrap();
    schema.drop("carts").unwrap();
    assert!(schema.requires_login());
}
