//! Tests of requests that wait outside the window.

use super::*;

#[test]
fn watches_leave_the_window_but_keep_the_connection_open() {
    let (mut server, mut client) = greeted(|info| {
        info.welcome.limits.in_flight_max = 1;
        info.options.idle_timeout_ms = 1;
    });
    server.hold = true;
    for id in 1..=3 {
        server.receive(&client.push(id, &Outgoing::Changes(b"watch")).take()).unwrap();
        server.connection.replies(&mut server.out).leave_window(server.held.last_mut().unwrap());
    }
    assert_eq!((server.connection.in_flight(), server.connection.watches()), (0, 3));
    assert_eq!(server.connection.replies(&mut server.out).in_flight_bytes(), 0);
    assert_eq!(server.replies(), []);
    server.connection.drain(&mut server.out);
    while let Some(ticket) = server.held.pop() {
        assert_eq!(server.connection.next_timeout(&server.info), None);
        assert!(!server.connection.is_drained());
        server.connection.replies(&mut server.out).read(ticket, &ReadInfo::default(), &[]);
    }
    assert!(server.connection.is_drained());
}
