//! Gives each node of a test cluster its own Redis ports, because all nodes receive the same `serve` options.
//!
//! Invariant: the first node listens exactly where the user has asked it to.

use std::ffi::OsString;
use std::io;

const OPTIONS: [&str; 2] = ["--redis-listen", "--redis-cluster-listen"];

/// The options with each fixed Redis port raised by `offset`.
pub(super) fn shift_ports(options: &[OsString], offset: u16) -> io::Result<Vec<OsString>> {
    let mut shifted = options.to_vec();
    for (at, word) in options.iter().enumerate() {
        let Some(word) = word.to_str() else { continue };
        let follows_option =
            options[..at].last().is_some_and(|it| OPTIONS.iter().any(|name| it == name));
        let has_option = word.split_once('=').is_some_and(|(name, _)| OPTIONS.contains(&name));
        if (follows_option || has_option)
            && let Some((host, port)) = word.rsplit_once(':')
            && let Ok(port @ 1..) = port.parse::<u16>()
        {
            let too_high =
                || io::Error::other("its Redis port would exceed 65535; choose a lower one");
            shifted[at] =
                format!("{host}:{}", port.checked_add(offset).ok_or_else(too_high)?).into();
        }
    }
    Ok(shifted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shifted(line: &str) -> Option<String> {
        let options: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        shift_ports(&options, 20).ok()?.join(" ".as_ref()).into_string().ok()
    }

    #[test]
    fn only_fixed_redis_ports_differ_between_nodes() {
        assert_eq!(
            shifted("--redis-listen [::1]:6379 --advertise h:1 --redis-cluster-listen=h:7000")
                .unwrap(),
            "--redis-listen [::1]:6399 --advertise h:1 --redis-cluster-listen=h:7020"
        );
        let unchanged = "--redis-listen off --redis-cluster-listen h:0";
        assert_eq!(shifted(unchanged).unwrap(), unchanged);
        assert_eq!(shifted("--redis-listen h:65530"), None);
    }
}
