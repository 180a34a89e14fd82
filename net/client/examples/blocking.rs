//! The blocking client: put, get, a TTL, a scan and delete.
//!
//! Start `annulus serve`, then run `cargo run -p annulus-client --example blocking [ADDRESS]`.

use std::time::Duration;

use annulus_client::{BlockingClient, ClientOptions, Result, ScanOptions, WriteOptions};

fn main() -> Result<()> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7301".to_owned());
    let client = BlockingClient::connect(ClientOptions::new([address]))?;
    let users = client.namespace("default")?;

    users.put(b"user:1", b"Ada")?;
    if let Some(name) = users.get(b"user:1")? {
        println!("user:1 is {}", String::from_utf8_lossy(&name));
    }

    let one_minute = WriteOptions::default().with_ttl(Duration::from_secs(60));
    users.put_with(b"session:1", b"token", &one_minute)?;

    // Keys are returned in the order of their hashes.
    for record in users.scan(ScanOptions::default().keys_only()) {
        println!("found {}", String::from_utf8_lossy(&record?.key));
    }

    users.delete(b"user:1")?;
    Ok(())
}
