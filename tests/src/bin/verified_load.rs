//! Load for tests of a running cluster: one long-lived client writes new keys and reads earlier ones.
//!
//! It connects with `ANNULUS_LOGIN`, prints `running`, and continues until its standard input closes. It then reads
//! every acknowledged write, and prints their number. Each failed request and wrong value is a line on standard error.
//!
//! Invariant: only the driver retries, so the output shows what an application would see.

#![forbid(unsafe_code)]

use std::error::Error;
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use annulus_engine::model::rng::Rng;
use annulus_net::client::{Access, BlockingClient, BlockingNamespace, ClientOptions, Login};

const PAUSE: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let login: Login = std::env::var("ANNULUS_LOGIN")?.parse()?;
    let options = ClientOptions { timeout: TIMEOUT, ..ClientOptions::new(&login.addresses) };
    let client = BlockingClient::connect_with(options, Access { tls: None, login: Some(login) })?;
    let namespace = client.namespace("default")?;
    let (sender, closed) = mpsc::channel();
    std::thread::spawn(move || sender.send(std::io::stdin().lines().count()));
    println!("running");

    let (mut acknowledged, mut failures, mut rng) = (Vec::new(), 0, Rng::new(1));
    for number in 0_u64.. {
        let key = format!("key-{number}");
        match namespace.put(key.as_bytes(), key.as_bytes()) {
            Ok(_) => acknowledged.push(key),
            Err(error) => {
                eprintln!("put {key}: {error}");
                failures += 1;
            }
        }
        let index = usize::try_from(rng.below(acknowledged.len().max(1) as u64))?;
        failures +=
            usize::from(acknowledged.get(index).is_some_and(|key| !is_stored(&namespace, key)));
        if closed.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    failures += acknowledged.iter().filter(|key| !is_stored(&namespace, key)).count();
    println!("{}", acknowledged.len());
    Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn is_stored(namespace: &BlockingNamespace, key: &str) -> bool {
    match namespace.get(key.as_bytes()) {
        Ok(value) if value.as_deref() == Some(key.as_bytes()) => return true,
        Ok(value) => eprintln!("get {key}: wrong value {value:?}"),
        Err(error) => eprintln!("get {key}: {error}"),
    }
    false
}
