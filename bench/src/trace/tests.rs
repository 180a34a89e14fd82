//! Tests of the formats of a trace, of its errors, and of how its requests reach the load threads.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

fn input(bytes: impl AsRef<[u8]>) -> Box<dyn Read + Send> {
    Box::new(io::Cursor::new(bytes.as_ref().to_vec()))
}

fn describe(request: Request, key: &[u8]) -> String {
    let Request { operation, value_size, ttl, .. } = request;
    format!("{operation:?} {} {value_size:?} {ttl:?}", String::from_utf8_lossy(key))
}

/// Up to `count` requests of a feed.
#[expect(clippy::disallowed_methods, reason = "the feed measures how long it waits")]
fn take(feed: &mut Feed, count: usize) -> Vec<String> {
    let next = || {
        while feed.peek(Instant::now()).is_none() && !feed.is_ended() {
            feed.wait();
        }
        let text = feed.peek(Instant::now()).map(|(request, key)| describe(request, key))?;
        feed.advance();
        Some(text)
    };
    std::iter::from_fn(next).take(count).collect()
}

/// All requests, followed by the error if there is one.
fn read_all(bytes: impl AsRef<[u8]>, pass: Pass) -> Vec<String> {
    let mut feed = start(input(bytes), 1, pass, u64::MAX).unwrap().remove(0);
    let mut all = take(&mut feed, usize::MAX);
    all.extend(feed.error().map(ToString::to_string));
    all
}

#[test]
fn files_of_editors_spreadsheets_and_shells_are_equivalent() {
    let expected = ["Write é😀 Some(100) Some(300s)", "Read b None None", "Delete c None None"];
    let plain = "set,é😀,100,300\nget,b\ndelete,c\n";
    let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
        format!("\u{feff}{}", plain.replace('\n', "\r\n")).encode_utf16().flat_map(unit).collect()
    };
    let texts = [
        plain,
        plain.trim_end(),
        &plain.replace('\n', "\r"),
        &format!("\u{feff}{}", plain.replace('\n', "\r\n")),
        "# a comment\n\n  SET  é😀 100 5m \nGET b\n\nDEL c\n",
        "set , é😀 , 100.0 , 300.0\nget,b,,\n,,,\ndelete,c,,,\n",
        "sep=;\r\n\"Key\";Time;\"Value Size\";TTL;Op\r\n\"é😀\";1;100;300;put\r\nb;2;;;read\r\nc;3;;;del\r\n",
        "\top\tkey\tsize\tttl\n0\tset\té😀\t100\t300\n1\tget\tb\n2\tdelete\tc\t\t\n",
    ];
    let files = texts.map(|text| text.as_bytes().to_vec());
    for file in files.into_iter().chain([utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]) {
        assert_eq!(read_all(&file, Pass::Replay), expected, "{}", file.escape_ascii());
    }
}

#[test]
fn keys_may_contain_separators_and_quotes() {
    for (file, key) in [
        ("get,\" a,\"\"b\"\"\"", " a,\"b\""),
        ("get a,b;c", "a,b;c"),
        ("get,key", "key"),
        ("get,a\"b", "a\"b"),
    ] {
        assert_eq!(read_all(file, Pass::Replay), [format!("Read {key} None None")]);
    }
}

#[test]
fn twitter_format_is_detected() {
    let file = "0,nz:u:1,6,273,11,gets,0\n1,\"a,b,4,20,7,add,3600\n1,nz:u";
    let expected = [
        "Read nz:u:1 Some(273) Some(0ns)",
        "Write \"a,b Some(20) Some(3600s)",
        "line 3: expected the 7 fields of Twitter's format, as in the first line",
    ];
    assert_eq!(read_all(file, Pass::Replay), expected);
}

#[test]
fn errors_name_the_line_and_the_rule() {
    let long = format!("get,a\nget,{}", "x".repeat(70_000));
    for (file, error) in [
        (&b"get,a\r\n\r\n# c\r\nfetch,b"[..], "line 4: invalid operation `fetch`"),
        (b"get,a\rget", "line 2: the key is missing"),
        (b"set,a,1k", "line 1: invalid value size `1k`"),
        (b"set,a,9999999999", "line 1: invalid value size"),
        (b"set,a,1,-5", "line 1: invalid TTL `-5`"),
        (b"set,a,b,1,5", "line 1: found 5 fields, but expected at most 4"),
        (b"get,\"a\nb\"", "line 1: a quote is not closed"),
        (b"time,key\n1,a", "line 1: the header has no column named `operation`"),
        (b"op,name\nget,a", "line 1: the header has no column named `key`"),
        (long.as_bytes(), "line 2: the line is longer than 64 KiB"),
        (b"op,key\n", "the trace contains no requests"),
        (b"", "the trace contains no requests"),
        (b"\x28\xb5\x2f\xfd\x04", "the file is compressed; decompress it in a pipe: zstd -dc"),
        (b"PK\x03\x04", "the file is a ZIP archive"),
    ] {
        let all = read_all(file, Pass::Replay);
        assert!(all.last().unwrap().starts_with(error), "{all:?} instead of {error}");
    }
}

#[test]
fn preload_writes_only_keys_that_existed_before_the_trace() {
    let file = "get,a,5\nget,a,5\nset,b,6\nget,b,6\nget,missing,0\nget,c\nget,beyond,1";
    let written = take(&mut start(input(file), 1, Pass::Preload, 6).unwrap()[0], usize::MAX);
    assert_eq!(written, ["Write a Some(5) None", "Write c None None"]);
}

#[test]
fn requests_for_one_key_reach_one_feed_in_order() {
    let file: String = (0..3_000).map(|size| format!("set,{},{size}\n", size % 100)).collect();
    let mut feeds = start(input(file), 3, Pass::Replay, u64::MAX).unwrap();
    let dealt: Vec<_> = feeds.iter_mut().map(|feed| take(feed, usize::MAX)).collect();
    assert!(dealt.iter().all(|requests| !requests.is_empty()));
    for key in 0..100 {
        let expected: Vec<_> = (key..3_000)
            .step_by(100)
            .map(|size| format!("Write {key} Some({size}) None"))
            .collect();
        let owner = dealt.iter().find(|requests| requests.contains(&expected[0])).unwrap();
        assert!(owner.iter().filter(|it| it.starts_with(&format!("Write {key} "))).eq(&expected));
    }
}

#[test]
fn closed_feed_blocks_no_other() {
    let count = 3 * BATCH_REQUESTS * (BATCHES_QUEUED + 2);
    let file: String = (0..count).map(|index| format!("get,{index}\n")).collect();
    let mut feeds = start(input(file + "bad"), 2, Pass::Replay, u64::MAX).unwrap();
    feeds[0].close();
    assert!(take(&mut feeds[1], usize::MAX).len() > count / 3);
    assert!(feeds[0].error().is_none() && feeds[1].error().is_some());
}

/// An endless trace that counts its bytes, and disconnects a channel when the reader drops it.
struct Endless {
    bytes: Arc<AtomicUsize>,
    _alive: SyncSender<()>,
}

impl Read for Endless {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let start = self.bytes.fetch_add(out.len(), Ordering::SeqCst);
        out.iter_mut().zip(start..).for_each(|(byte, at)| *byte = b"get,abc\n"[at % 8]);
        Ok(out.len())
    }
}

#[test]
fn reader_stays_a_bounded_distance_ahead_and_ends_with_its_feeds() {
    let (bytes, (alive, dropped)) = (Arc::new(AtomicUsize::new(0)), sync_channel(0));
    let endless = Endless { bytes: Arc::clone(&bytes), _alive: alive };
    let mut feeds = start(Box::new(endless), 1, Pass::Replay, u64::MAX).unwrap();
    assert_eq!(take(&mut feeds[0], 50_000).len(), 50_000);
    drop(feeds);
    dropped.recv().unwrap_err();
    let ahead = bytes.load(Ordering::SeqCst) - 50_000 * 8;
    assert!(ahead <= (BATCHES_QUEUED + 2) * BATCH_REQUESTS * 8 + (64 << 10), "{ahead}");
}
