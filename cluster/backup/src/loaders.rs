//! The restoring process's side of `backup.load`: divides a restore among the nodes that can read its backup
//! (`loader.rs`).
//!
//! Invariant: no node writes before all have prepared their shares, so a failure until then only makes this process do
//! the work. The share of a node that fails later is handed back once that node can no longer write.

use std::pin::pin;
use std::time::{Duration, Instant};

use annulus_node::commands::{
    AdminCommand, ClusterStatus, Command, LoadOrder, LoadPlan, LoadRequest, LoadStep, NodeState,
};
use annulus_node::metadata::namespaces::Mode;
use futures_util::future::{Either, join_all, select};

use super::cluster::monotonic_now;
use super::destination::REQUEST_TIMEOUT;
use super::loader::{LEASE, LoadReport, PAUSE_AFTER, Stage, describe};
use super::loading::{Loaded, Loading};
use super::nodes::{Node, REPLY_TIMEOUT};
use super::share::Share;
use super::{random_number, send_command};

/// One node would be no faster than this process.
const NODES_MIN: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the nodes may plan. A node whose mount hangs never finishes.
const PLAN_TIMEOUT: Duration = Duration::from_secs(600);
/// Once enough nodes have planned, the others get the same time again, and this in addition.
const LATE_PLAN_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes that load a restore.
pub(super) struct Loaders<'a> {
    loading: &'a Loading<'a>,
    name: String,
    wanted: LoadPlan,
    members: Vec<Member>,
}

struct Member {
    node: Node,
    share: Share,
    /// The last report.
    stage: Stage,
    read: u64,
    total: u64,
    /// If the node has failed, the time from which it sends no request.
    silent_from: Option<Instant>,
}

impl<'a> Loaders<'a> {
    /// Connects to the nodes that have a target and a working disk; `None` if there are too few.
    pub(super) async fn find(loading: &'a Loading<'a>) -> Option<Loaders<'a>> {
        loading.client.welcome().filter(|it| it.nodes.len() >= NODES_MIN)?;
        let status = send_command(loading.client, &Command::Status, REPLY_TIMEOUT).await;
        let status: ClusterStatus = status.ok()?;
        let has_target = |id| Some(status.details.get(id)?.backup.as_ref()?.target.is_some());
        let rows = status.nodes.iter().filter(|it| it.state() == NodeState::Up);
        let rows = rows.filter(|it| has_target(&it.id) == Some(true));
        rows.clone().nth(NODES_MIN - 1)?;
        // A load keeps temporary files in the data directory.
        let rows = rows.filter(|it| status.details[&it.id].faults.stores_data());
        let nodes = join_all(rows.map(|row| Node::of_row(loading.connector, row.clone()))).await;
        let members = Vec::from_iter(nodes.into_iter().flatten().map(|node| Member {
            node,
            share: Share::ALL,
            stage: Stage::Planning,
            read: 0,
            total: 0,
            silent_from: None,
        }));
        if members.len() < NODES_MIN {
            let what = "too few nodes are reachable and can write to all their drives, so this process loads all keys";
            loading.patience.observer.notice(what);
            return None;
        }
        let name = format!("restore-{:016x}", random_number().ok()?);
        Some(Loaders { loading, name, wanted: describe(loading.plan)?, members })
    }

    /// Assigns the shares, and waits until they are prepared. `None` if this process must load all keys.
    pub(super) async fn prepare(mut self) -> Option<Loaders<'a>> {
        self.plan().await;
        let is_planned = |member: &Member| matches!(member.stage, Stage::Planned);
        if self.members.iter().filter(|it| is_planned(it)).count() < NODES_MIN {
            return self.give_up();
        }
        self.members.retain(is_planned);
        let count = u16::try_from(self.members.len()).ok()?;
        for (index, member) in (0..count).zip(&mut self.members) {
            member.share = Share::new(index, count)?;
        }
        self.send(|index| LoadStep::Prepare { index, count }).await;
        self.poll_while(|stage| matches!(stage, Stage::Planned)).await;
        match self.members.iter().all(|it| matches!(it.stage, Stage::Prepared)) {
            true => Some(self),
            false => self.give_up(),
        }
    }

    /// Reports why the restore will be slower than the operator may expect.
    fn give_up(&self) -> Option<Loaders<'a>> {
        let failure = self.members.iter().find_map(|member| match &member.stage {
            Stage::Failed(reason) => Some(format!("node {} cannot: {reason}", member.node.id)),
            _ => None,
        });
        let reason = failure.as_deref().unwrap_or("the nodes have not read the target in time");
        self.loading
            .patience
            .observer
            .notice(&format!("this process loads all keys, because {reason}"));
        None
    }

    /// Lets the nodes plan the restore from their own targets.
    async fn plan(&mut self) {
        let (wanted, began, mut timeout) = (self.wanted.clone(), monotonic_now(), PLAN_TIMEOUT);
        let is_planned = |member: &Member| matches!(member.stage, Stage::Planned);
        self.send(|_| LoadStep::Plan(wanted.clone())).await;
        while began.elapsed() < timeout
            && self.members.iter().any(|it| matches!(it.stage, Stage::Planning))
            && self.members.iter().filter(|it| !matches!(it.stage, Stage::Failed(_))).count()
                >= NODES_MIN
        {
            if self.members.iter().filter(|it| is_planned(it)).count() >= NODES_MIN {
                timeout = timeout.min(2 * began.elapsed() + LATE_PLAN_TIMEOUT);
            }
            self.poll().await;
        }
    }

    /// Does `work`, and keeps the nodes waiting meanwhile.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let polls = async {
            self.poll_while(|stage| matches!(stage, Stage::Prepared)).await;
            std::future::pending().await
        };
        let (Either::Left((done, _)) | Either::Right((done, _))) =
            select(pin!(work), pin!(polls)).await;
        done
    }

    /// Lets the nodes write. Returns what they have loaded, and the shares of those that have failed.
    pub(super) async fn write(mut self, order: &LoadOrder) -> (Loaded, Vec<Share>) {
        self.loading.bar.reset();
        self.send(|_| LoadStep::Write(order.clone())).await;
        self.poll_while(|stage| matches!(stage, Stage::Prepared)).await;
        if let Some(silent_from) = self.members.iter().filter_map(|it| it.silent_from).max() {
            // A sibling has no condition, so a request that is still in flight would add it a second time.
            let mut modes = self.loading.plan.namespaces.iter().map(|(it, _)| it.settings.mode);
            let has_siblings = modes.any(|mode| mode == Some(Mode::Siblings));
            let in_flight = if has_siblings { REQUEST_TIMEOUT } else { Duration::ZERO };
            tokio::time::sleep_until((silent_from + in_flight).into()).await;
        }
        let (mut loaded, mut left) = (Loaded::default(), Vec::new());
        for member in self.members {
            match member.stage {
                Stage::Loaded(part) => loaded.add(part, self.loading.plan),
                _ => left.push(member.share),
            }
        }
        (loaded, left)
    }

    async fn poll_while(&mut self, is_busy: impl Fn(&Stage) -> bool) {
        while self.members.iter().any(|it| is_busy(&it.stage)) {
            self.poll().await;
        }
    }

    async fn poll(&mut self) {
        tokio::time::sleep(POLL_INTERVAL).await;
        self.send(|_| LoadStep::Poll).await;
    }

    /// Sends a step to each node that has not ended. `step` receives the node's position.
    async fn send(&mut self, step: impl Fn(u16) -> LoadStep) {
        let (name, observer) = (&self.name, &self.loading.patience.observer);
        let members = (0..u16::MAX).zip(&mut self.members);
        let members =
            members.filter(|(_, it)| !matches!(it.stage, Stage::Loaded(_) | Stage::Failed(_)));
        join_all(members.map(async |(index, member)| {
            let was_prepared = matches!(member.stage, Stage::Prepared);
            let node = member.node.id;
            for notice in
                member.send(LoadRequest { node, name: name.clone(), step: step(index) }).await
            {
                observer.notice(&format!("node {node}: {notice}"));
            }
            match &member.stage {
                Stage::Failed(reason) if was_prepared => observer.notice(&format!(
                    "node {node} cannot load its share, so this process will: {reason}"
                )),
                Stage::Failed(reason) => tracing::info!(node, reason, "a node cannot load a share"),
                _ => {}
            }
        }))
        .await;
        self.loading.bar.set_length(self.members.iter().map(|it| it.total).sum());
        self.loading.bar.set_position(self.members.iter().map(|it| it.read).sum());
    }
}

impl Member {
    /// Returns the node's notices.
    async fn send(&mut self, request: LoadRequest) -> Vec<String> {
        match self.node.call(&AdminCommand::BackupLoad(request), REPLY_TIMEOUT).await {
            Ok(LoadReport { stage, notices, read, total }) => {
                self.silent_from = matches!(stage, Stage::Failed(_)).then(monotonic_now);
                (self.stage, self.read, self.total) = (stage, read, total);
                notices
            }
            Err(error) => {
                // The request may still arrive, but it cannot revive a load whose lease has ended.
                self.silent_from = Some(monotonic_now() + LEASE + PAUSE_AFTER);
                self.stage =
                    Stage::Failed(format!("it is down, or has refused a request ({error})"));
                Vec::new()
            }
        }
    }
}
