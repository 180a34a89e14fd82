//! Checks whether a cluster of `failover` has recovered, and finds the leader of etcd.
//!
//! Invariant: the checks use no connection of the measured client.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;

use super::{FailingNode, REQUEST_TIMEOUT, is_etcd};
use crate::compare::cluster::{Layout, admin_variables, check_nodes};
use crate::compare::server::{Program, Server};

pub(super) struct Monitor {
    program: Program,
    layout: Layout,
    /// The directory of any node.
    dir: PathBuf,
    ports: Vec<u16>,
    driver_options: String,
    /// Where the nodes of Cassandra keep the writes that another node has missed.
    hint_dirs: Vec<PathBuf>,
}

impl Monitor {
    pub(super) fn new(server: &Server, layout: Layout) -> Monitor {
        let ports = server.nodes.iter().map(|node| node.status).collect();
        Monitor {
            program: server.program.clone(),
            layout,
            dir: server.node_dir(0),
            ports,
            driver_options: server.driver_options.clone(),
            hint_dirs: (0..layout.nodes).map(|it| server.node_dir(it).join("data/hints")).collect(),
        }
    }

    /// Succeeds if every node reports a working cluster.
    pub(super) fn check_healthy(&self) -> io::Result<()> {
        if self.program.kind.is_cassandra() {
            let line = format!("check {} --timeout 1s", self.driver_options);
            return self.program.run(&self.dir, &line, &[]).map(drop);
        }
        for port in self.ports.iter().copied() {
            if !is_etcd(&self.program) {
                self.check_status(port, "--timeout 1s")?;
            } else if !http_get(port, "/health")?.contains(r#""health":"true""#) {
                return Err(io::Error::other("a member is unhealthy"));
            }
        }
        Ok(())
    }

    /// Succeeds once every node has caught up. A healthy member of etcd has.
    pub(super) fn check_settled(&self) -> io::Result<()> {
        if is_etcd(&self.program) {
            self.check_healthy()
        } else if self.program.kind.is_cassandra() {
            self.check_hints_delivered().and_then(|()| self.check_healthy())
        } else {
            self.check_status(self.ports[0], "--wait")
        }
    }

    /// The index of the node that currently has this role.
    pub(super) fn find(&self, target: FailingNode) -> io::Result<usize> {
        let metric = match target {
            FailingNode::Annulus | FailingNode::Cassandra => return Ok(self.ports.len() - 1),
            FailingNode::EtcdLeader => "\netcd_server_is_leader 1\n",
            FailingNode::EtcdFollower => "\netcd_server_is_leader 0\n",
        };
        for (index, port) in self.ports.iter().enumerate() {
            if http_get(*port, "/metrics")?.contains(metric) {
                return Ok(index);
            }
        }
        Err(io::Error::other(format!("no member reports `{}`", metric.trim())))
    }

    fn check_hints_delivered(&self) -> io::Result<()> {
        for dir in &self.hint_dirs {
            for entry in dir.read_dir()? {
                if entry?.path().extension().is_some_and(|extension| extension == "hints") {
                    return Err(io::Error::other("a node has undelivered hints"));
                }
            }
        }
        Ok(())
    }

    fn check_status(&self, port: u16, flags: &str) -> io::Result<()> {
        let (address, line) = (format!("127.0.0.1:{port}"), format!("status --json {flags}"));
        let status = self.program.run(&self.dir, &line, &admin_variables(&address, self.layout))?;
        check_nodes(&status, self.layout.nodes)
    }
}

fn http_get(port: u16, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
