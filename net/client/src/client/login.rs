//! How a client logs in: the URL that names a cluster and a user, and a new login for a running client.
//!
//! A server closes a connection when its secret expires, so a new login also replaces the open connections.
//!
//! Invariants: a connection stays in use until its replacement is open, and one is replaced at a time. A client that
//! uses TLS never stops using it. No error contains a secret.

use std::io;

use annulus_wire::hello::Replica;
use annulus_wire::login::Login;
use annulus_wire::request::Refusal;

use super::handshake::Opened;
use super::pool::{Pool, State};
use super::target::refused;
use super::types::{ClientOptions, Error, Result};
use super::{Access, BlockingClient, Client, Tls, warn};

/// The default options and the access for a login (`annulus://NAME:SECRET@HOST:PORT`), or for a comma-separated list
/// of addresses. Without an address, the node on this host is used.
///
/// Change the result as you need, and pass it to [`Client::connect_with`].
///
/// # Errors
/// [`Error::Refused`] for an invalid login.
pub fn parse_url(url: &str) -> Result<(ClientOptions, Access)> {
    // A damaged login must not be taken for an address, which errors show.
    let is_login = url.contains('@') || url.contains("://");
    let login = is_login.then(|| url.parse::<Login>()).transpose();
    let login = login.map_err(|what| refused(Refusal::bad(what)))?;
    let options = match &login {
        Some(login) => ClientOptions::new(&login.addresses),
        None => ClientOptions::new(url.split(',')),
    };
    let options = if options.addresses.is_empty() { ClientOptions::default() } else { options };
    Ok((options, Access { tls: None, login }))
}

impl Access {
    /// The same with another login. Its fingerprint replaces that of the previous login, but not a CA file. A client
    /// certificate is kept.
    ///
    /// # Errors
    /// TLS cannot be used here.
    pub fn with_login(self, login: Login) -> io::Result<Access> {
        let tls = match (self.tls, login.authority) {
            (Some(tls), Some(authority)) => Some(tls.with_authority(authority)?),
            (None, Some(authority)) => Some(Tls::of_cluster(authority)?),
            (tls, None) => tls,
        };
        Ok(Access { tls, login: Some(login) })
    }
}

impl Client {
    /// Connects with the default options to a login or a list of addresses, as [`parse_url`] accepts them.
    ///
    /// # Errors
    /// As [`parse_url`] and [`Client::connect_with`].
    pub async fn connect_url(url: &str) -> Result<Client> {
        let (options, access) = parse_url(url)?;
        Client::connect_with(options, access).await
    }

    /// Gives this client, its clones and its namespaces another login, such as the one that `annulus user rotate`
    /// prints. The addresses in the login are ignored.
    ///
    /// It returns at once. New connections use the login, and the open ones are replaced in the background without
    /// failing a request. If a node refuses the login, the client logs a warning and keeps its connections to that
    /// node.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the client is closed, or TLS cannot be used here.
    pub fn set_login(&self, login: Login) -> Result<()> {
        let pool = &self.local()?.pool;
        let now = pool.timer.clock.now();
        // Locked first, so that no attempt begins or ends between the change and its consequences.
        let mut state = pool.lock();
        let is_new = pool.change_login(login.clone());
        if is_new.map_err(|error| Error::Unreachable { what: error.to_string() })? {
            pool.forget_failures(&mut state, now);
        }
        state.not_renewed.clear();
        pool.renew_connection(&mut state);
        drop(state);
        pool.continue_introduction(now);
        pool.existing_lock_client().map_or(Ok(()), |client| client.set_login(login))
    }
}

impl BlockingClient {
    /// As [`Client::connect_url`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn connect_url(url: &str) -> Result<BlockingClient> {
        let (options, access) = parse_url(url)?;
        BlockingClient::connect_with(options, access)
    }

    /// As [`Client::set_login`].
    ///
    /// # Errors
    /// As for the asynchronous client.
    pub fn set_login(&self, login: Login) -> Result<()> {
        self.asynchronous().set_login(login)
    }
}

impl Pool {
    /// Starts to replace a connection that has an earlier login, unless one is being replaced.
    pub(super) fn renew_connection(&self, state: &mut State) {
        let number = self.settings().login_number;
        while number > 0 && !state.is_renewing {
            let next = state.slots.links().find_map(|(to, link)| {
                (link.login_number < number && !state.not_renewed.contains(&to.node)).then_some(to)
            });
            let Some(to) = next else { return };
            let done = move |pool: &Pool, opened| pool.renewed(to, number, opened);
            let address = state.next_address(to.node);
            state.is_renewing =
                address.is_some_and(|(it, ip)| self.dial(it, ip, to.shard, 0, done).is_ok());
            if !state.is_renewing {
                state.not_renewed.insert(to.node);
            }
        }
    }

    fn renewed(&self, to: Replica, login_number: u64, opened: io::Result<Opened>) {
        let opened = opened.and_then(|opened| {
            match to == (Replica { node: opened.welcome.node, shard: opened.welcome.shard }) {
                true => Ok(opened),
                false => Err(io::Error::other("another node or shard has responded")),
            }
        });
        let mut state = self.lock();
        state.is_renewing = false;
        let unused = opened.map(|it| self.install(&mut state, it));
        let is_failed = unused.is_err() && login_number == self.settings().login_number;
        if is_failed {
            state.not_renewed.insert(to.node);
        }
        self.renew_connection(&mut state);
        drop(state);
        if let (Err(error), true) = (unused, is_failed) {
            warn(format_args!(
                "cannot connect to node {} with the new login: {error}; its open connections keep the previous login",
                to.node.0
            ));
        }
    }
}
