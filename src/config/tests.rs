//! Precedence, defaults and ranges of options, and that every option is documented everywhere.

use super::*;
use clap::Parser;

#[derive(clap::Parser)]
struct Line {
    #[command(flatten)]
    flags: Flags,
}

fn host() -> Host {
    Host { cores_allowed: vec![0, 1], memory_machine: Some(8 << 30), ..Host::default() }
}

fn resolve(line: &str) -> Result<Config, String> {
    let line = Line::try_parse_from(format!("annulus {line}").split_whitespace())
        .map_err(|error| error.to_string())?;
    Config::resolve(line.flags, &host())
}

fn refusal(line: &str) -> String {
    resolve(line).expect_err(line)
}

#[test]
fn empty_configuration_gives_the_documented_defaults() {
    let config = resolve("").unwrap();
    assert_eq!(config.data_dir, PathBuf::from("./annulus-data"));
    assert_eq!(config.listen.to_string(), LISTEN_DEFAULT);
    assert_eq!(config.admin_listen.unwrap().to_string(), ADMIN_LISTEN_DEFAULT);
    assert_eq!((config.shard_count(None), config.shard_count(Some(5))), (2, 5));
    assert_eq!(config.memory, 4 << 30);
    assert_eq!(config.durability, Durability::Sync);
    assert_eq!(config.hint_size_max(1000), 100);
    assert!(config.budget(2).unwrap().sum() <= config.memory);
}

#[test]
fn boolean_flag_accepts_its_value_in_each_form() {
    for (value, is_on) in [("", true), ("=true", true), (" true", true), (" false", false)] {
        let config = resolve(&format!("--backup-archive{value} --backup /b")).unwrap();
        assert_eq!(config.backup.unwrap().archive, is_on, "{value}");
    }
}

#[test]
fn backups_take_their_memory_from_the_budget() {
    for more in ["", "--cache-size 1GiB"] {
        let config = resolve(&format!("--backup /mnt/b {more}")).unwrap();
        assert_eq!(config.backup_memory(), 256 << 20);
        assert_eq!(config.budget(2).unwrap().sum() + config.backup_memory(), config.memory);
    }
    assert_eq!(resolve("").unwrap().backup_memory(), 0);
}

#[test]
fn flags_override_the_file_and_the_file_overrides_defaults() {
    let file = Flags::from_toml(
        "shards = 3\nmemory = \"1GiB\"\njoin = [\"a:1\", \"b:2\"]\ncores = \"0-1\"\nspin = 0",
    )
    .unwrap();
    let line = Line::try_parse_from(["annulus", "--shards", "1"]).unwrap();
    let config = Config::resolve(line.flags.or(file), &host()).unwrap();
    assert_eq!(config.shards, Some(1));
    assert_eq!(config.memory, 1 << 30);
    assert_eq!(config.join, ["a:1", "b:2"]);
    assert!(config.spin.is_zero());
    assert_eq!(config.weight, 100);
}

#[test]
fn startup_log_lists_only_non_default_options() {
    let line = "annulus --shards 1 --listen 127.0.0.1:7301 --memory 1GiB --log-level info \
                --join a:1,b:2 --idle-timeout 0s --log-format json --cores 0,1 --drain-timeout 1500ms";
    let flags = Line::try_parse_from(line.split_whitespace()).unwrap().flags;
    assert_eq!(
        Config::differences(&flags, &host()),
        "join=a:1,b:2 shards=1 memory=1GiB drain-timeout=1s500ms log-format=json"
    );
    assert_eq!(Config::differences(&Flags::default(), &host()), "");
}

#[test]
fn invalid_log_level_error_lists_the_valid_ones() {
    for line in ["--log-level loud", "--log-level info;debug", "--log-level annulus=loud"] {
        let error = refusal(line);
        assert!(error.contains("log-level") && error.contains("error, warn, info"), "{error}");
    }
    assert_eq!(resolve("").unwrap().log_level, "info");
}

#[test]
fn hint_quota_is_bytes_or_a_share_of_the_disk() {
    for (line, bytes) in
        [("", 1 << 30), ("--hint-size-max 0", 0), ("--hint-size-max 64MiB", 64 << 20)]
    {
        assert_eq!(resolve(line).unwrap().hint_size_max(10 << 30), bytes, "{line}");
    }
    let file = Flags::from_toml("hint-size-max = \"50%\"").unwrap();
    assert_eq!(Config::resolve(file, &host()).unwrap().hint_size_max(1000), 500);
    assert!(refusal("--hint-size-max 101%").contains("10%"));
}

#[test]
fn option_names_match_across_flag_variable_and_file() {
    use clap::CommandFactory;
    let command = Line::command();
    for name in Flags::NAMES {
        let argument = command.get_arguments().find(|a| a.get_id() == name).unwrap();
        assert_eq!(argument.get_long(), Some(name.replace('_', "-").as_str()));
        let variable = format!("ANNULUS_{}", name.to_uppercase());
        assert_eq!(argument.get_env().unwrap(), variable.as_str());
        let help = argument.get_help().unwrap().to_string();
        let long = argument.get_long_help().map(ToString::to_string).unwrap_or(help);
        assert!(long.contains("[default:"), "{name}: {long}");
        let error = Flags::from_toml(&format!("{} = {{}}", name.replace('_', "-"))).unwrap_err();
        assert!(!error.contains("unknown field"), "{name}: {error}");
    }
}

#[test]
fn unknown_file_key_is_refused_with_its_line() {
    let error = Flags::from_toml("memory = \"1GiB\"\nmemroy = \"2GiB\"\n").unwrap_err();
    assert!(error.contains("memroy") && error.contains("line 2"), "{error}");
    let error = Flags::from_toml("request-timeout = 5").unwrap_err();
    assert!(error.contains("lacks a unit"), "{error}");
}

#[test]
fn public_addresses_are_secured_by_default() {
    assert_eq!(
        resolve("--listen 127.0.0.1:9000 --admin-listen [::1]:9001").unwrap().guarded(),
        None
    );
    for option in ["listen", "peer-listen", "admin-listen"] {
        let open = format!("--{option} 0.0.0.0:9000");
        let (found, _) = resolve(&open).unwrap().guarded().unwrap();
        assert_eq!(found, option);
        assert_eq!(resolve(&format!("{open} --insecure-public")).unwrap().guarded(), None);
    }
}

#[test]
fn engine_accepts_every_validated_configuration() {
    for line in [
        "",
        "--durability periodic --periodic-window 5ms --memory 100MiB --shards 2",
        "--filter-bits 0 --background-rate 1MiB --disk-reserve 0 --value-size-max 16MiB",
        "--filter-bits 24 --segment-size 64KiB --table-size 64KiB --memtable-size 64KiB",
        "--block-size 512B --compression zstd --partition-bits 3 --cache-size 0",
    ] {
        let config = resolve(line).unwrap();
        for disk in [0, 1 << 30, 1 << 40] {
            let options = config.engine_options(config.shard_count(None), disk).unwrap();
            assert!(options.space.reserve <= disk / 64 || config.disk_reserve.is_some());
            assert!(options.log.pending_size_max > options.value_size_max);
        }
    }
}

#[test]
fn upper_ratio_is_automatic_unless_it_is_fixed() {
    for (line, expected) in
        [("", (0.3, true)), ("--upper-ratio auto", (0.3, true)), ("--upper-ratio 2", (2.0, false))]
    {
        let config = resolve(line).unwrap();
        let ratio = config.engine_options(1, 1 << 40).unwrap().compaction.space_target;
        let limits = config.table_limits(&config.budget(1).unwrap());
        assert_eq!((ratio, limits.uses_spare_space), expected, "{line}");
    }
    let in_file = |value: &str| toml::from_str::<Flags>(&format!("upper-ratio = {value}"));
    let fixed = ["0.05", "1", "'0.5'", "'auto'"]
        .map(|it| in_file(it).unwrap().upper_ratio.unwrap().fixed());
    assert_eq!(fixed, [Some(0.05), Some(1.0), Some(0.5), None]);
    for value in ["0", "2.1", "nan", "'30%'"] {
        let error = in_file(value).unwrap_err().to_string();
        assert!(error.contains("expected `auto` or a number from 0.05 to 2"), "{error}");
    }
}

#[test]
fn out_of_range_values_are_refused_with_the_range() {
    for (line, expected) in [
        ("--shards 0", "1 to 256"),
        ("--weight 0", "1 to 1000"),
        ("--partition-bits 2", "3 to 19"),
        ("--spin 1s", "0s to 1ms"),
        ("--block-size 1000", "multiple of 512"),
        ("--value-size-max 17MiB", "1B to 16MiB"),
        ("--segment-size 1000000B", "multiple of 4KiB"),
        ("--drain-timeout 10s", "0s to 9s"),
        ("--cores 7", "core 7"),
        ("--cores x", "invalid core list"),
        ("--listen 7301", "HOST:PORT"),
        ("--listen 127.0.0.1:7302", "must differ"),
        ("--memory 20MiB", "is not enough"),
        ("--rack a/b", "rack"),
        ("--join nowhere", "HOST:PORT"),
        ("--memory lots", "64MiB"),
    ] {
        let error = refusal(line);
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn small_disk_gets_small_files_or_a_refusal() {
    let config = resolve("--memory 1GiB --shards 1").unwrap();
    for disk in [100 << 20, 200 << 20, 1 << 30] {
        let options = config.engine_options(1, disk).unwrap();
        let files = 2 * options.log.segment_size + options.ballast_size;
        let memtables = 3 * options.memtable_size as u64;
        assert!(files + memtables + options.space.refuse_below <= disk / 4, "{options:?}");
        assert!(options.ballast_size > options.memtable_size as u64 + options.log.segment_size);
        config.check_room(disk, disk).unwrap();
    }
    let config = resolve("--memory 1GiB --shards 1 --segment-size 64MiB").unwrap();
    let error = config.check_room(90 << 20, 100 << 20).unwrap_err();
    assert!(error.contains("segment-size") && error.contains("90MiB"), "{error}");
}

#[test]
fn host_limits_are_reported_in_advance() {
    let warning = |line: &str| resolve(line).unwrap().memory_warning();
    assert_eq!(warning("--memory 8GiB"), None);
    assert!(warning("--memory 9GiB").is_some_and(|text| text.contains("8GiB")));
    let limited = |file_size_max| Host { file_size_max: Some(file_size_max), ..host() };
    let error = Config::resolve(Flags::default(), &limited(1 << 20)).unwrap_err();
    assert!(error.contains("ulimit -f"), "{error}");
    let config = Config::resolve(Flags::default(), &limited(64 << 20)).unwrap();
    let options = config.engine_options(1, 1 << 40).unwrap();
    let longest = options.log.segment_size.max(options.compaction.table_size);
    assert!(longest.max(options.ballast_size) <= 32 << 20, "{options:?}");
}

#[test]
fn shards_share_the_minimum_compaction_rate() {
    let config = resolve("--memory 64GiB").unwrap();
    let of_node = |shards: u32| {
        config.engine_options(shards, 8 << 40).unwrap().compaction.rate_min * u64::from(shards)
    };
    assert_eq!([1, 4, 32, 256].map(of_node), [32 << 20, 128 << 20, 128 << 20, 128 << 20]);
}

#[test]
fn default_disk_warning_grows_with_the_disk() {
    let space = |line, disk| resolve(line).unwrap().engine_options(2, disk).unwrap().space;
    assert_eq!(space("", 1 << 30).pace_below, 256 << 20);
    assert_eq!(space("", 100 << 30).pace_below, 4 << 30);
    let large = space("", 8_000 << 30);
    assert_eq!((large.pace_below, large.refuse_below), (160 << 30, 1 << 30));
    assert_eq!(space("--disk-reserve 1GiB", 8_000 << 30).pace_below, 16 << 30);
    assert_eq!(space("--disk-reserve 0", 8_000 << 30).pace_below, 0);
}

#[test]
fn default_connection_limit_stays_within_the_descriptors() {
    let config = resolve("--memory 256GiB --shards 192").unwrap();
    let with = |open_files| Config { open_files: Some(open_files), ..config.clone() };
    assert_eq!(with(1 << 20).budget(192).unwrap().connections_max, 192 * 1024);
    let low = with(65_536);
    assert_eq!(u64::from(low.budget(192).unwrap().connections_max), low.descriptors(192).clients);
}

#[test]
fn io_mode_is_parsed_from_flag_and_file() {
    use annulus_engine::io_backend::IoMode;
    let line = Line::try_parse_from(["annulus", "--io", "threads"]).unwrap();
    assert_eq!(line.flags.io, Some(IoMode::Threads));
    assert_eq!(Flags::from_toml("io = \"uring\"").unwrap().io, Some(IoMode::Uring));
    assert!(Flags::from_toml("io = \"aio\"").unwrap_err().contains("auto, uring or threads"));
}

#[test]
fn cluster_secret_file_excludes_other_ways_to_create_or_join() {
    let invitation = format!("annulus://invited:{}@a:1", "0".repeat(40));
    resolve("--cluster-secret-file s --join a:1,b:1").unwrap();
    assert!(refusal("--cluster-secret-file s --bootstrap").contains("`bootstrap`"));
    assert!(
        refusal(&format!("--cluster-secret-file s --join {invitation}")).contains("invitation")
    );
}

#[test]
fn cluster_name_requires_a_secret_and_logins() {
    resolve("--cluster-name shop.eu-1 --cluster-secret-file s").unwrap();
    assert!(refusal("--cluster-name shop").contains("cluster-secret-file: required"));
    assert!(refusal("--cluster-name a/b --cluster-secret-file s").contains("invalid name `a/b`"));
    let insecure = refusal("--cluster-name shop --cluster-secret-file s --insecure-public");
    assert!(insecure.contains("insecure-public"), "{insecure}");
}
