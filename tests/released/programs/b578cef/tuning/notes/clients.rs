//! The Rust program in `tuning/notes/clients.md`.

use annulus_net::client::{BlockingClient, ClientOptions};

fn main() -> Result<(), annulus_net::client::Error> {
    let db = BlockingClient::connect(ClientOptions::new(["127.0.0.1:7301"]))?;
    let users = db.namespace("default")?;
    users.put(b"user:1", b"Ada")?;
    println!("{}", String::from_utf8_lossy(&users.get(b"user:1")?.unwrap_or_default()));
    Ok(())
}
