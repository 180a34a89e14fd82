//! Both ends of a connection in memory: cut, changed and ended anywhere.

mod fixtures;

use annulus_model::rng::Rng;

use self::fixtures::configs;
use super::*;

/// Both ends after their handshake.
fn connected() -> [TlsSession; 2] {
    let (server, client) = configs();
    let name = ServerName::try_from("localhost").unwrap();
    let mut ends =
        [TlsSession::client(&client, name).unwrap(), TlsSession::server(&server).unwrap()];
    for from in [0, 1, 0, 1] {
        let mut wire = Vec::new();
        ends[from].send(&[], &mut wire).unwrap();
        ends[1 - from].receive(&mut wire, &mut Vec::new()).unwrap();
    }
    assert!(ends.iter().all(|end| !end.is_handshaking()));
    ends
}

#[test]
fn first_bytes_distinguish_tls_from_plaintext() {
    assert_eq!(is_tls(&[]), None);
    assert_eq!(is_tls(&[0x16, 3]), None);
    assert_eq!(is_tls(&[0x16, 3, 1, 2]), Some(true));
    assert_eq!(is_tls(&[0x16, 3, 0]), Some(false));
    assert_eq!(is_tls(b"GET"), Some(false));
    let mut connection = Vec::new();
    let hello = annulus_wire::hello::Hello::default();
    let _ = crate::client_connection::ClientConnection::new(
        &hello,
        Default::default(),
        &mut connection,
    );
    assert_eq!(is_tls(&connection), Some(false));
}

/// However the bytes are cut, both ends read what the other has written, also what arrives together with the
/// last message of the handshake.
#[test]
fn plaintext_is_identical_at_any_split() {
    let (server, client) = configs();
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let name = ServerName::try_from("localhost").unwrap();
        let mut ends =
            [TlsSession::client(&client, name).unwrap(), TlsSession::server(&server).unwrap()];
        let texts = [0, 1].map(|end| {
            (0..60_000u32)
                .map(|at| u8::try_from((at * 7 + end) % 251).unwrap())
                .collect::<Vec<u8>>()
        });
        let (mut wires, mut read) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
        let mut written = [0, 0];
        while read[0] != texts[1] || read[1] != texts[0] {
            for end in 0..2 {
                // The client writes at once: it is kept until the handshake is over.
                let more = (written[end] + rng.index(20_000)).min(texts[end].len());
                ends[end].send(&texts[end][written[end]..more], &mut wires[end]).unwrap();
                written[end] = more;
                let arrived = rng.index(wires[end].len() + 1).max(wires[end].len().min(1));
                let mut bytes: Vec<u8> = wires[end].drain(..arrived).collect();
                ends[1 - end].receive(&mut bytes, &mut read[1 - end]).unwrap();
            }
        }
        for end in &ends {
            let held = end.received.capacity() + end.records.capacity() + end.early.capacity();
            assert_eq!(held, 0, "an idle end holds no buffer");
        }
    }
}

#[test]
fn non_tls_bytes_are_refused_with_an_alert() {
    let (server, _) = configs();
    let mut end = TlsSession::server(&server).unwrap();
    assert!(end.receive(&mut [0x16, 3, 1, 0, 6, 1, 0, 0, 2, 9, 9], &mut Vec::new()).is_err());
    let mut alert = Vec::new();
    end.finish(b"never sent");
    end.send(&[], &mut alert).unwrap();
    assert_eq!((alert[0], alert.len()), (0x15, 7));
}

/// A changed record is refused, and the plaintext before it stays.
#[test]
fn altered_record_closes_the_connection() {
    let [mut client, mut server] = connected();
    let (mut wire, mut plain) = (Vec::new(), Vec::new());
    client.send(b"first", &mut wire).unwrap();
    let first = wire.len();
    client.send(b"second", &mut wire).unwrap();
    wire[first + 7] ^= 1;
    assert!(server.receive(&mut wire, &mut plain).is_err());
    assert_eq!(plain, b"first");
    server.receive(&mut [0; 100], &mut plain).unwrap();
    assert_eq!((plain.len(), server.unread()), (5, 0), "nothing more is read or kept");
}

/// What follows the announcement of the end is not kept: it could be without end.
#[test]
fn plaintext_is_delivered_up_to_close_notify_only() {
    let [mut client, mut server] = connected();
    let (mut wire, mut plain) = (Vec::new(), Vec::new());
    client.finish(b"bye");
    client.send(&[], &mut wire).unwrap();
    wire.extend_from_slice(&[0x17; 1000]);
    server.receive(&mut wire, &mut plain).unwrap();
    server.receive(&mut [0x17; 1000], &mut plain).unwrap();
    assert_eq!((&plain[..], server.unread()), (&b"bye"[..], 0));
}

/// Bytes that are changed, lost, doubled or cut anywhere, during the handshake and after it, end the connection
/// or are waited for. They never stop the server, and little is kept of them.
#[test]
fn arbitrary_client_stream_does_not_stop_the_server() {
    let (server, client) = configs();
    for seed in 0..1500 {
        let mut rng = Rng::new(seed);
        let name = ServerName::try_from("localhost").unwrap();
        let mut ends =
            [TlsSession::client(&client, name).unwrap(), TlsSession::server(&server).unwrap()];
        let wrong_from = rng.index(4);
        for turn in 0..8 {
            let mut wire = Vec::new();
            ends[0].send(&[7; 300], &mut wire).unwrap();
            if turn >= wrong_from && !wire.is_empty() {
                let at = rng.index(wire.len());
                match rng.index(4) {
                    0 => wire[at] = u8::try_from(rng.index(256)).unwrap(),
                    1 => wire.truncate(at),
                    2 => drop(wire.drain(..at)),
                    _ => wire.extend_from_within(at..),
                }
            }
            let part = rng.index(wire.len() + 1).max(1);
            for bytes in wire.chunks_mut(part) {
                let _ = ends[1].receive(bytes, &mut Vec::new());
            }
            assert!(ends[1].unread() <= 80 << 10, "seed {seed}");
            let mut answer = Vec::new();
            let _ = ends[1].send(&[8; 100], &mut answer);
            let _ = ends[0].receive(&mut answer, &mut Vec::new());
            if ends[0].has_failed {
                break;
            }
        }
        ends[1].finish(b"the end");
    }
}
