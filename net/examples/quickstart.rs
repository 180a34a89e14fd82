//! Quick start: put, compare-and-set, update, pipelined writes, scan. Needs a server: `annulus serve`, then
//! `cargo run -p annulus-net --example quickstart [ADDRESS]`.

use annulus_net::client::{
    BlockingClient, ClientOptions, Error, ReadOptions, ScanOptions, WriteOptions,
};
use annulus_net::wire::{Class, Ttl};

fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7301".to_owned());
    let client = BlockingClient::connect(ClientOptions::new([address]))?;
    let users = client.namespace("default")?;

    let written = users.put(b"user:1", b"Ada")?;
    println!("version {} on {} nodes, {} synced", written.version, written.acks, written.durable);

    // A value that expires after a minute.
    let options = WriteOptions { ttl: Ttl::Millis(60_000), ..WriteOptions::default() };
    users.put_with(b"session:1", b"secret", &options)?;

    // A second namespace, which the first run creates.
    let bookings = match client.namespace("bookings") {
        Err(Error::NoNamespace { .. }) => {
            client.admin("ns.create", r#"{"name": "bookings"}"#, None)?;
            client.namespace("bookings")?
        }
        found => found?,
    };

    // Compare-and-set: applied only if the key has not changed since it was read.
    let read = bookings.read(b"seat:12A", &ReadOptions::default())?;
    match bookings.put_with(b"seat:12A", b"Ada", &WriteOptions::default().if_unchanged(&read)) {
        Ok(written) => println!("booked with version {}", written.version),
        Err(Error::ConditionFailed { current, .. }) => println!("somebody wrote {current}"),
        Err(error) if error.class() == Class::MayBeApplied => {
            println!("the outcome is unknown, read the key again: {error}");
        }
        Err(error) => return Err(error),
    }

    // Read-modify-write. After a conflict, the function is called again with the newer value.
    bookings.update(b"waiting", |names| Some([names.unwrap_or_default(), b"Grace\n"].concat()))?;

    // Many writes in flight at once.
    let mut pipeline = users.pipeline(64);
    for i in 0..1_000u32 {
        let key = format!("item:{i}").into_bytes();
        let options = WriteOptions::default();
        if let Some((tag, Err(error))) = pipeline.put(i, key, i.to_string().into_bytes(), options) {
            println!("item {tag}: {error}");
        }
    }
    while let Some((tag, outcome)) = pipeline.finish_one() {
        if let Err(error) = outcome {
            println!("item {tag}: {error}");
        }
    }

    let count = users.scan(ScanOptions::default()).filter(Result::is_ok).count();
    println!("{count} keys");
    users.delete(b"user:1")?;
    Ok(())
}
