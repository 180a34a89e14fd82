//! The asynchronous client on Tokio: concurrent writes with a TTL, a get, and a scan by pages.
//!
//! Start `annulus serve`, then run `cargo run -p annulus-client --example asynchronous [ADDRESS]`.

use std::error::Error;
use std::time::Duration;

use annulus_client::{Client, ClientOptions, ScanOptions, WriteOptions};
use tokio::task::JoinSet;

fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7301".to_owned());
    // Any executor works: the client needs neither its sockets nor its timers.
    tokio::runtime::Builder::new_current_thread().build()?.block_on(run(address))
}

async fn run(address: String) -> Result<(), Box<dyn Error>> {
    let client = Client::connect(ClientOptions::new([address])).await?;
    let items = client.namespace("default").await?;

    // The tasks share the client's connections, on which their requests are pipelined.
    let mut writes = JoinSet::new();
    for number in 0..100 {
        let items = items.clone();
        writes.spawn(async move {
            let one_minute = WriteOptions::default().with_ttl(Duration::from_secs(60));
            items.put_with(format!("item:{number}").as_bytes(), b"in stock", &one_minute).await
        });
    }
    for written in writes.join_all().await {
        written?;
    }

    if let Some(value) = items.get(b"item:7").await? {
        println!("item:7 is {}", String::from_utf8_lossy(&value));
    }

    let mut scanner = items.scan(ScanOptions::default().keys_only().with_page_size(40));
    while let Some(page) = scanner.next_page().await? {
        println!("a page of {} keys", page.len());
    }

    client.close().await;
    Ok(())
}
