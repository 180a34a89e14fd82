//! All nodes of a cluster, one by one, for commands that add up what each of them knows.

use annulus_net::client::{BlockingClient, Login};
use annulus_node::commands::{AdminRequest, ClusterStatus, NodeState, StatusReply};

use crate::cli::arguments::Server;
use crate::cli::remote::{TIMEOUT_LONG, command_by, connect_as, logged_in};
use crate::cli::{Cause, Failure};

/// Connections to the nodes of a cluster, each opened when it is first needed.
pub(super) struct Nodes {
    server: Server,
    login: Option<Login>,
    /// Those that were reached, by their addresses.
    clients: Vec<(String, BlockingClient)>,
}

impl Nodes {
    /// # Errors
    /// The addresses or the login cannot be used.
    pub(super) fn new(server: &Server) -> Result<Nodes, Failure> {
        let (server, login) = logged_in(server)?;
        Ok(Nodes { server, login, clients: Vec::new() })
    }

    /// The status of the cluster. Any node can report it, so this goes on when the first one is gone.
    ///
    /// # Errors
    /// No node answers.
    pub(super) fn status(&mut self) -> Result<ClusterStatus, Failure> {
        let client = connect_as(&self.server, TIMEOUT_LONG, self.login.clone())?;
        let status: ClusterStatus = command_by(&client, &AdminRequest::Status)?;
        for address in status.nodes.iter().filter_map(|node| node.address.as_ref()) {
            if !self.server.addr.contains(address) {
                self.server.addr.push(address.clone());
            }
        }
        Ok(status)
    }

    /// The same for a command that requires more permissions than the status. If the status is denied, the error is the
    /// denial of that command, which names the permission to request.
    ///
    /// # Errors
    /// No node answers, or the user lacks the permission.
    pub(super) fn status_for(&mut self, command: &AdminRequest) -> Result<ClusterStatus, Failure> {
        match self.status() {
            Err(denial) if denial.cause == Cause::PermissionDenied => {
                let client = connect_as(&self.server, TIMEOUT_LONG, self.login.clone())?;
                Err(command_by::<serde_json::Value>(&client, command).err().unwrap_or(denial))
            }
            status => status,
        }
    }

    /// Asks each node that has an address and answers. Returns its id with the answer.
    pub(super) fn each<T>(
        &mut self,
        status: &StatusReply,
        request: impl Fn(&BlockingClient) -> Result<T, Failure>,
    ) -> Vec<(u32, T)> {
        let mut answers = Vec::new();
        for node in status.nodes.iter().filter(|node| node.state() != NodeState::Down) {
            let Some(address) = &node.address else { continue };
            if !self.clients.iter().any(|(known, _)| known == address) {
                let server = Server { addr: vec![address.clone()], ..self.server.clone() };
                let Ok(client) = connect_as(&server, TIMEOUT_LONG, self.login.clone()) else {
                    continue;
                };
                self.clients.push((address.clone(), client));
            }
            let client = self.clients.iter().find(|(known, _)| known == address);
            match client.map(|(_, client)| request(client)) {
                Some(Ok(answer)) => answers.push((node.id, answer)),
                // Connect again next time.
                _ => self.clients.retain(|(known, _)| known != address),
            }
        }
        answers
    }
}
