//! The Rust program in `net/README.md`, wrapped in a function as rustdoc wraps it.

fn main() -> Result<(), impl std::fmt::Debug> {
use annulus_net::client::{BlockingClient, ClientOptions};

let client = BlockingClient::connect(ClientOptions::new(["127.0.0.1:7301"]))?;
let users = client.namespace("default")?;
users.put(b"user:1", b"Ada")?;
assert_eq!(users.get(b"user:1")?, Some(b"Ada".to_vec()));
Ok::<(), annulus_net::client::Error>(())
}
