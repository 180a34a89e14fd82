//! The Rust driver, as the kit wants it: commands on standard input, outcomes on standard output.

#![expect(clippy::disallowed_methods, reason = "a command sleeps")]

use std::io::{BufRead as _, Write as _};
use std::time::Duration;

use annulus_net::client::{BlockingClient, BlockingNamespace, ClientOptions, Error};
use annulus_net::wire::status::Class;

fn outcome_of(error: &Error) -> String {
    match error.class() {
        Class::NotStarted => "not-started",
        Class::MayBeApplied => "perhaps",
        Class::Refused | Class::Answered => "refused",
    }
    .to_owned()
}

fn execute(keys: &BlockingNamespace, line: &str) -> Result<String, Error> {
    let words: Vec<&str> = line.split(' ').collect();
    Ok(match words[..] {
        ["put", key, value] => {
            keys.put(key.as_bytes(), value.as_bytes()).map(|_| "ok".to_owned())?
        }
        ["delete", key] => keys.delete(key.as_bytes()).map(|_| "ok".to_owned())?,
        ["get", key] => match keys.get(key.as_bytes())? {
            Some(value) => format!("value {}", String::from_utf8_lossy(&value)),
            None => "absent".to_owned(),
        },
        ["sleep", millis] => {
            std::thread::sleep(Duration::from_millis(millis.parse().unwrap_or(0)));
            "ok".to_owned()
        }
        _ => format!("unknown command {line:?}"),
    })
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = std::env::var("ANNULUS_ADDRESS")?;
    let keys = BlockingClient::connect(ClientOptions::new([address]))?.namespace("default")?;
    for line in std::io::stdin().lock().lines() {
        let outcome = execute(&keys, &line?).unwrap_or_else(|error| outcome_of(&error));
        writeln!(std::io::stdout(), "{outcome}")?;
    }
    Ok(())
}
