//! Tests of outgoing connections, and of the listener that they come in by.

use std::net::TcpListener;

use super::*;

/// Runs a shard's sockets until the handler returns true.
fn run(
    limits: Limits,
    listener_kinds: Vec<(TcpListener, ListenerKind)>,
    begin: impl FnOnce(&mut Connections) + Send + 'static,
    mut handler: impl FnMut(&mut Connections, Event<'_>) -> bool + Send + 'static,
) -> SocketStats {
    let thread = start_shard(Default::default(), move |ring, runtime| async move {
        let mut sockets = Sockets::new(&ring, None, limits).unwrap();
        for (listener, listener_kind) in listener_kinds {
            sockets.accept_from(listener, listener_kind);
        }
        let (mut begin, mut done) = (Some(begin), false);
        host(&ring, &runtime, HostOptions::default(), |now, completions| {
            let busy = sockets.turn(now, completions, |connections, event| {
                done |= handler(connections, event);
            });
            // The first iteration has set the clock.
            if let Some(begin) = begin.take() {
                begin(sockets.connections());
                return Turn::Busy;
            }
            sockets.connections().flush();
            match (done, busy) {
                (true, _) => Turn::Stop,
                (_, true) => Turn::Busy,
                _ => Turn::Idle,
            }
        })
        .await;
        sockets.connections().stats()
    });
    thread.unwrap().join().unwrap().unwrap()
}

fn any() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

/// An address that does not answer: its queue of connections is full.
fn silent() -> (TcpListener, Vec<TcpStream>, SocketAddr) {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.bind(&any().into()).unwrap();
    socket.listen(1).unwrap();
    let listener: TcpListener = socket.into();
    let address = listener.local_addr().unwrap();
    let mut queued = Vec::new();
    while let Ok(stream) = TcpStream::connect_timeout(&address, Duration::from_millis(200)) {
        queued.push(stream);
    }
    (listener, queued, address)
}

/// Both failures are queued before the first is delivered.
#[test]
fn ending_a_connection_withdraws_its_queued_events() {
    for end in [Connections::abort, Connections::close] {
        let (_listener, _queued, address) = silent();
        let (sender, dialled) = std::sync::mpsc::channel();
        let mut is_first = true;
        let stats = run(
            Limits { dial_timeout_ms: 1, ..Limits::default() },
            Vec::new(),
            move |connections| {
                sender.send([(); 2].map(|()| connections.dial(address).unwrap())).unwrap();
            },
            move |connections, event| {
                assert!(std::mem::take(&mut is_first), "{event:?} follows the end");
                assert_eq!(connections.stats().dials_failed, 2);
                dialled.recv().unwrap().into_iter().for_each(|id| end(connections, id));
                true
            },
        );
        assert_eq!(stats.dials_failed, 2);
    }
}

#[test]
fn outbound_connection_behaves_like_an_inbound_one() {
    let peers = listen_for_peers(any()).unwrap();
    let address = peers.local_addr().unwrap();
    let clients = listen(any()).unwrap();
    let client_address = clients.local_addr().unwrap();
    let (mut dialled, mut answered) = (None, 0);
    let stats = run(
        Limits::default(),
        vec![(clients, ListenerKind::Clients), (peers, ListenerKind::Peers)],
        move |connections| {
            for address in [address, client_address] {
                let id = connections.dial(address).unwrap();
                assert!(!connections.is_open(id) && connections.out(id).is_none());
            }
        },
        move |connections, event| match event {
            Event::Connected(id) => {
                dialled = dialled.or(Some(id));
                let address = connections.peer(id).unwrap();
                let listener_kind = if address == client_address { b"clients" } else { b"peers.." };
                connections.out(id).unwrap().extend_from_slice(listener_kind);
                false
            }
            Event::Received(_, b"answer") => {
                answered += 1;
                answered == 2
            }
            Event::Received(id, bytes) => {
                assert!([&b"clients"[..], b"peers.."].contains(&bytes));
                connections.out(id).unwrap().extend_from_slice(b"answer");
                false
            }
            Event::Opened(..) => false,
            other => panic!("{other:?}"),
        },
    );
    assert_eq!((stats.dials, stats.dials_failed, stats.open), (2, 0, 4));
}

#[test]
fn connection_reports_its_listener_kind() {
    let (peers, clients) = (listen_for_peers(any()).unwrap(), listen(any()).unwrap());
    let addresses = [peers.local_addr().unwrap(), clients.local_addr().unwrap()];
    let client = std::thread::spawn(move || {
        addresses.map(|address| {
            let mut stream = TcpStream::connect(address).unwrap();
            let mut listener_kind = [0; 7];
            stream.read_exact(&mut listener_kind).unwrap();
            listener_kind
        })
    });
    let mut closed = 0;
    run(
        Limits::default(),
        vec![(clients, ListenerKind::Clients), (peers, ListenerKind::Peers)],
        |_| {},
        move |connections, event| {
            match event {
                Event::Opened(id, listener_kind) => {
                    let name =
                        if listener_kind == ListenerKind::Peers { b"peers.." } else { b"clients" };
                    connections.out(id).unwrap().extend_from_slice(name);
                }
                Event::Closed(..) => closed += 1,
                _ => {}
            }
            closed == 2
        },
    );
    assert_eq!(client.join().unwrap(), [*b"peers..", *b"clients"]);
}

#[test]
fn refused_dial_reports_the_network_error() {
    let address = listen(any()).unwrap().local_addr().unwrap();
    let stats = run(
        Limits::default(),
        Vec::new(),
        move |connections| assert!(connections.dial(address).is_ok()),
        |connections, event| match event {
            Event::Closed(id, by) => {
                assert_eq!(by, ClosedBy::Error(libc::ECONNREFUSED));
                assert!(!connections.is_open(id));
                true
            }
            other => panic!("{other:?}"),
        },
    );
    assert_eq!((stats.dials_failed, stats.open), (1, 0));
}

#[test]
fn unanswered_dial_times_out() {
    let (_listener, _queued, address) = silent();
    let stats = run(
        Limits { dial_timeout_ms: 100, ..Limits::default() },
        Vec::new(),
        move |connections| assert!(connections.dial(address).is_ok()),
        |_, event| match event {
            Event::Closed(_, by) => {
                assert_eq!(by, ClosedBy::Error(libc::ETIMEDOUT));
                true
            }
            other => panic!("{other:?}"),
        },
    );
    assert_eq!(stats.dials_failed, 1);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a thread beside the shard waits in real time")]
fn dial_can_be_cancelled_and_its_slot_reused() {
    let (_listener, _queued, address) = silent();
    let other = listen_for_peers(any()).unwrap();
    let good = other.local_addr().unwrap();
    let mut first = None;
    let stats = run(
        Limits { reserve: 1, dial_timeout_ms: 100, ..Limits::default() },
        vec![(other, ListenerKind::Clients)],
        move |connections| {
            let id = connections.dial(address).unwrap();
            assert!(connections.dial(address).is_err(), "one place only");
            connections.abort(id);
            connections.abort(id);
            // Connections from clients are accepted meanwhile. They cause the events at which this
            // test dials again, until the slot is free.
            drop(std::thread::spawn(move || {
                while TcpStream::connect(good).is_ok() {
                    std::thread::sleep(Duration::from_millis(5));
                }
            }));
        },
        move |connections, event| {
            match event {
                Event::Opened(..) if first.is_none() => first = connections.dial(good).ok(),
                Event::Connected(id) => assert_eq!(Some(id), first),
                Event::Closed(id, _) => assert_ne!(Some(id), first),
                _ => {}
            }
            matches!(event, Event::Connected(_))
        },
    );
    assert_eq!((stats.dials, stats.dials_failed), (2, 1));
}

#[test]
fn constructed_completion_does_not_end_a_dial() {
    use annulus_engine::driver::Completion;
    use annulus_engine::model::Instant;

    use crate::driver::connection::{Purpose, tag};

    let (_listener, _queued, address) = silent();
    let thread = start_shard(Default::default(), move |ring, _| async move {
        let mut sockets = Sockets::new(&ring, None, Limits::default()).unwrap();
        let id = sockets.connections().dial(address).unwrap();
        // The kernel has not read the address yet, which a completion would free.
        let completion = Completion { user_data: tag(Purpose::Connect, id), result: 0, flags: 0 };
        let mut events = 0;
        sockets.turn(Instant(0), &[completion], |_, _| events += 1);
        events
    });
    assert_eq!(thread.unwrap().join().unwrap().unwrap(), 0);
}

#[test]
fn sockets_can_be_dropped_during_a_dial() {
    let (_listener, _queued, address) = silent();
    let thread = start_shard(Default::default(), move |ring, _| async move {
        let mut sockets = Sockets::new(&ring, None, Limits::default()).unwrap();
        sockets.connections().dial(address).unwrap();
        ring.turn(&mut Vec::new());
        drop(sockets);
    });
    thread.unwrap().join().unwrap().unwrap();
}
