//! How a client logs in: the URL that names a cluster and a user, and a new login for a running client.
//!
//! A server closes a connection when its secret expires, so a new login also replaces the open connections.
//!
//! Invariants: a connection stays in use until its replacement is open, and one is replaced at a time. A client that
//! uses TLS never stops using it. No error contains a secret.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_wire::hello::Replica;
use annulus_wire::login::Login;
use annulus_wire::request::Refusal;
use annulus_wire::status::Status;

use super::fork::Owner;
use super::handshake::Opened;
use super::pool::{Pool, State};
use super::slots::LIMIT_MIN;
use super::target::refused;
use super::types::{ClientOptions, Error, Result};
use super::{Access, BlockingClient, Client, Effect, Tls, block_on, warn};

/// How long a rejected login is tried again, because the nodes may not know its secret yet.
const SECRET_SPREAD_TIME: Duration = Duration::from_secs(1);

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
    /// node, but cannot open new ones. [`Client::set_login_checked`] prevents that.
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

    /// As [`Client::set_login`], but first waits until a node accepts the login. After an error, the client keeps its
    /// previous login, so a mistyped secret has no effect.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`Status::DENIED`] if the nodes still reject the login after 1 s.
    /// [`Error::Unreachable`] if no node responds, and as [`Client::set_login`].
    pub async fn set_login_checked(&self, login: Login) -> Result<()> {
        let client = self.local()?;
        client.in_this_process(Effect::None, pin!(client.check_login(login.clone()))).await??;
        self.set_login(login)
    }

    async fn check_login(&self, login: Login) -> Result<()> {
        let trial = self.with_trial_login(login)?;
        let retry_until = self.deadline(Some(SECRET_SPREAD_TIME));
        loop {
            // A silent node can prolong an attempt long after the others have rejected it.
            let is_last = self.pool.timer.clock.now() >= retry_until;
            let Err(error) = trial.introduce(trial.connect_deadline()).await else { return Ok(()) };
            self.pool.check_open()?;
            let what = trial.pool.last_denial().ok_or(error)?;
            if is_last {
                let message = format!(
                    "the nodes reject the new login ({what}); the client keeps the previous one"
                );
                return Err(Error::Refused { status: Status::DENIED, detail: 0, message });
            }
            self.pause(Duration::ZERO, 80..120).await;
        }
    }

    /// A separate client of the same cluster, so that a rejection affects no running call.
    fn with_trial_login(&self, login: Login) -> Result<Client> {
        let access = self.pool.settings().access.clone().with_login(login);
        let access = access.map_err(|error| Error::Unreachable { what: error.to_string() })?;
        let mut options =
            ClientOptions { cluster: self.pool.cluster(), ..self.pool.options.clone() };
        {
            // The given addresses may be down by now.
            let down = self.pool.nodes_down();
            let state = self.pool.lock();
            let mut known: Vec<_> = state.addresses.iter().collect();
            known.sort_by_key(|(node, _)| {
                (down.contains(node), state.slots.link_to(**node).is_none())
            });
            options.addresses.splice(0..0, known.into_iter().map(|(_, address)| address.clone()));
        }
        let workers = Arc::clone(&self.pool.workers);
        let pool = Pool::start_on(workers, Arc::default(), options, access, LIMIT_MIN)?;
        Ok(Client { owner: Owner::new(Arc::clone(&pool)), pool, flush: self.flush })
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

    /// As [`Client::set_login_checked`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn set_login_checked(&self, login: Login) -> Result<()> {
        block_on(self.asynchronous().set_login_checked(login))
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
