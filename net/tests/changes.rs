//! The reader of a change feed against scripted replies: splits and merges of lanes, and passes over several replicas.

#![expect(clippy::unwrap_used, reason = "what is not there fails the test")]

use annulus_engine::model::{NamespaceId, Timestamp, Token, TokenRange};
use annulus_net::changes_reader::{ChangesReader, LaneId, Until};
use annulus_net::wire::changes::{
    ChangesHead, ChangesRequest, PRESENT, RingPosition, Watermark, divide_ranges,
};
use annulus_net::wire::response::Page;
use annulus_net::wire::scan::Scan;

const NAMESPACE: NamespaceId = NamespaceId(0);

fn range(first: u64, last: u64) -> TokenRange {
    TokenRange { first: Token(first), last: Token(last) }
}

fn head(node: u32, timestamp: u64) -> ChangesHead {
    ChangesHead {
        watermark: Watermark {
            feed: 1,
            generation: 1,
            timestamp: Timestamp(timestamp),
            ..Watermark::default()
        },
        position: RingPosition { node, shard: 0, ring: 1, offset: timestamp },
        ..ChangesHead::default()
    }
}

fn body(head: &ChangesHead, next: Option<u64>) -> Vec<u8> {
    let scan = Scan {
        namespace: NAMESPACE,
        count_max: 0,
        bytes_max: 0,
        flags: 0,
        range: TokenRange::FULL,
        after: b"",
    };
    head.to_body(&Page::new(&scan, 1, 1).into_body(next.map(|token| (Token(token), &b""[..]))))
}

fn reader(until: Until) -> ChangesReader {
    ChangesReader::new(NAMESPACE, Watermark::default(), Vec::new(), until)
}

/// Answers the next request, and returns it.
fn exchange(
    reader: &mut ChangesReader,
    head: &ChangesHead,
    next: Option<u64>,
) -> (LaneId, ChangesRequest) {
    let (lane, request) = reader.next_request().unwrap();
    assert_eq!(ChangesRequest::decode(&request.to_vec()).unwrap(), request);
    reader.accept(lane, &body(head, next)).unwrap();
    (lane, request)
}

fn cursor(reader: &ChangesReader) -> Option<u64> {
    reader.cursor().map(|it| it.timestamp.0)
}

#[test]
fn pass_over_two_replicas_ends_with_the_least_watermark_and_no_position() {
    let mut reader = reader(Until::Stopped);
    exchange(&mut reader, &head(1, 50), Some(10));
    exchange(&mut reader, &head(2, 40), Some(20));
    assert_eq!(cursor(&reader), None);
    exchange(&mut reader, &head(1, 60), None);
    assert_eq!(cursor(&reader), Some(40));
    assert_eq!(exchange(&mut reader, &head(1, 70), Some(10)).1.position, RingPosition::default());
    exchange(&mut reader, &head(1, 80), None);
    assert_eq!((cursor(&reader), reader.next_request().unwrap().1.position.offset), (Some(70), 70));
}

#[test]
fn lanes_split_by_shard_and_merge_after_a_failover() {
    let mut reader = reader(Until::Stopped);
    exchange(&mut reader, &ChangesHead { unserved: vec![range(100, 199)], ..head(1, 50) }, None);
    let (first, _) = reader.next_request().unwrap();
    assert_eq!(exchange(&mut reader, &head(2, 30), None).1.ranges, [range(100, 199)]);
    assert_eq!((cursor(&reader), reader.lane_count()), (Some(30), 2));
    exchange(&mut reader, &head(1, 60), None);
    assert!(reader.next_request().is_none());
    reader.accept(first, &body(&head(1, 70), None)).unwrap();
    let (_, merged) = reader.next_request().unwrap();
    assert_eq!(merged.ranges, [NAMESPACE.placement_group().range()]);
    assert_eq!((cursor(&reader), merged.position.offset, reader.lane_count()), (Some(60), 60, 1));
}

#[test]
fn reader_ends_only_when_every_lane_has_reached_the_greatest_clock() {
    let mut reader = reader(Until::CaughtUp);
    let first =
        ChangesHead { unserved: vec![range(100, 199)], present: Timestamp(50), ..head(1, 50) };
    exchange(&mut reader, &first, None);
    let (_, second) =
        exchange(&mut reader, &ChangesHead { present: Timestamp(90), ..head(2, 95) }, None);
    assert!(second.flags == PRESENT && !reader.is_finished());
    exchange(&mut reader, &head(1, 90), None);
    assert!(reader.is_finished());
}

#[test]
fn invalid_replies_change_nothing() {
    let mut reader = reader(Until::Stopped);
    exchange(&mut reader, &head(1, 50), None);
    let mut other_feed = head(1, 60);
    other_feed.watermark.feed = 2;
    let nothing_served = ChangesHead { unserved: vec![TokenRange::FULL], ..head(1, 60) };
    let valid = body(&head(1, 60), None);
    let invalid = [
        body(&head(1, 49), None),
        body(&other_feed, None),
        body(&nothing_served, None),
        body(&head(1, 60), Some(0)),
    ];
    for body in invalid.iter().map(Vec::as_slice).chain((0..valid.len()).map(|size| &valid[..size]))
    {
        let (lane, _) = reader.next_request().unwrap();
        assert!(reader.accept(lane, body).is_err());
        assert_eq!(cursor(&reader), Some(50));
    }
}

#[test]
fn divided_ranges_contain_each_token_once() {
    let (inside, outside) =
        divide_ranges(&[range(0, 9), range(20, u64::MAX)], &[range(5, 24), range(30, u64::MAX)]);
    assert_eq!(inside, [range(5, 9), range(20, 24), range(30, u64::MAX)]);
    assert_eq!(outside, [range(0, 4), range(25, 29)]);
}
