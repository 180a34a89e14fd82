//! The crate `annulus-client` as an application uses it: one import path, against a real server.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use annulus_client::{
    BatchOperation, BlockingNamespace, Client, ClientOptions, Error, Kind, ReadOptions, Record,
    ScanOptions, Status, Token, TokenRange, Ttl, WriteOptions, block_on,
};

use crate::support::server::{Setup, eventually, scratch};

const TIMEOUT: Duration = Duration::from_secs(20);

fn expiring_after(ttl: Duration) -> WriteOptions {
    WriteOptions::default().with_ttl(ttl)
}

fn scan(namespace: &BlockingNamespace, options: ScanOptions) -> Vec<Record> {
    namespace.scan(options).map(Result::unwrap).collect()
}

#[test]
fn dependencies_include_neither_glommio_nor_io_uring() {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--package", "annulus-client"])
        .args(["--edges", "normal,build", "--prefix", "none"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    let packages: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(packages.contains("annulus-wire"), "{tree}");
    assert!(!packages.contains("glommio") && !packages.contains("io-uring"), "{tree}");
}

#[test]
fn ttl_rounds_up_to_milliseconds() {
    for (nanos, millis) in [(1, 1), (999_999, 1), (1_000_000, 1), (1_000_001, 2)] {
        assert_eq!(Ttl::from(Duration::from_nanos(nanos)), Ttl::Millis(millis));
    }
}

#[test]
fn ttl_expires_the_value_or_is_refused() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).start();
    let keys = server.namespace();

    keys.put_with(b"hour", b"v", &expiring_after(Duration::from_secs(3600))).unwrap();
    let value = keys.read(b"hour", &ReadOptions::default()).unwrap().values.remove(0);
    let ttl_ms = value.expiry_ms - value.version.timestamp.wall().as_millis();
    assert!(ttl_ms.abs_diff(3_600_000) < 1_000, "{ttl_ms}");

    keys.put_with(b"nanosecond", b"v", &expiring_after(Duration::from_nanos(1))).unwrap();
    eventually("the value expires", TIMEOUT, || keys.get(b"nanosecond").unwrap().is_none());

    let longest = Duration::from_millis(1 << 45);
    keys.put_with(b"longest", b"v", &expiring_after(longest)).unwrap();
    assert!(keys.get(b"longest").unwrap().is_some());

    for (ttl, expected) in [
        (Duration::ZERO, Status::BAD_REQUEST),
        (longest + Duration::from_nanos(1), Status::TOO_BIG),
        // On the wire, these two numbers denote a point in time and no expiry.
        (Duration::from_millis((1 << 63) + 1), Status::TOO_BIG),
        (Duration::from_millis(u64::MAX), Status::TOO_BIG),
        (Duration::MAX, Status::TOO_BIG),
    ] {
        let options = expiring_after(ttl);
        let single = keys.put_with(b"refused", b"v", &options).unwrap_err();
        let put = BatchOperation::Put { key: b"refused".to_vec(), value: b"v".to_vec(), options };
        let batched = keys.batch(&[put], None).remove(0).unwrap_err();
        for error in [single, batched] {
            let is_expected = matches!(error, Error::Refused { status, .. } if status == expected);
            assert!(is_expected, "{ttl:?}: {error}");
        }
        assert_eq!(keys.get(b"refused").unwrap(), None);
    }
}

#[test]
fn scan_options_select_values_tombstones_ranges_and_page_sizes() {
    let dir = scratch();
    let server = Setup::new(dir.path().join("data")).start();
    let keys = server.namespace();
    for number in 0..20_u8 {
        keys.put(&[b'k', number], b"v").unwrap();
    }
    keys.delete(b"k\0").unwrap();

    let all = scan(&keys, ScanOptions::default());
    assert_eq!(all.len(), 19);
    assert!(all.iter().all(|record| record.value == b"v"));

    let bare = scan(&keys, ScanOptions::default().keys_only().with_tombstones());
    assert_eq!(bare.len(), 20);
    assert!(bare.iter().all(|record| record.value.is_empty()));
    let deleted = bare.iter().filter(|record| record.kind == Kind::Delete);
    assert_eq!(deleted.map(|record| &record.key[..]).collect::<Vec<_>>(), [b"k\0"]);
    assert_eq!(
        keys.reads(ScanOptions::default().with_tombstones()).map(Result::unwrap).count(),
        19
    );

    let range = TokenRange { first: all[5].token, last: Token::MAX };
    assert_eq!(scan(&keys, ScanOptions::default().with_range(range)), all[5..]);

    let paged = block_on(async {
        let options = ClientOptions::new([server.client.to_string()]);
        // A page can only arrive in time if the scan's timeout replaces the client's.
        let options =
            ClientOptions { timeout: Duration::ZERO, connect_timeout: TIMEOUT, ..options };
        let keys = Client::connect(options).await?.namespace("default").await?;
        let mut scanner = keys.scan(ScanOptions::default().with_page_size(3).with_timeout(TIMEOUT));
        let mut records = Vec::new();
        while let Some(page) = scanner.next_page().await? {
            assert!(page.len() <= 3, "{page:?}");
            records.extend(page);
        }
        Ok::<_, Error>(records)
    });
    assert_eq!(paged.unwrap(), all);
}
