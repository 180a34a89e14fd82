//! Chooses what a restore reads: a backup, the documents of the archive after it, and the namespaces.
//!
//! Invariant: nothing is written before there is a plan, and there is no plan if acknowledged writes
//! of the chosen namespaces may be missing. An error then names a time that can be restored. The exception
//! is an incomplete backup without its archive, or a damaged one: the restore leaves those namespaces marked.

mod legacy;

use std::collections::BTreeMap;

use annulus_engine::model::Timestamp;
use futures_util::future::LocalBoxFuture;

use super::catalog::{self, Catalog, Summary};
use super::chain::{self, Chain};
use super::cluster::{ClusterInfo, short_id};
use super::history::StoredNamespace;
use super::interval::{Interval, Position};
use super::manifest::{self, Backup, Loss, format_time};
use super::nodes::name_nodes;
use super::selection::{Point, Refusal, Selection, first_gap, is_ambiguous, reaches, select};
use super::target::Target;
use super::{BackupError, Connector, Result};

/// What the user wants restored.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The backup to begin with; `None`: the newest one that fits.
    pub backup: Option<String>,
    pub point: Point,
    /// Namespaces of the backup, and their names in the cluster; none: all.
    pub namespaces: Vec<(String, String)>,
}

impl RestoreOptions {
    #[must_use]
    pub fn new(
        backup: Option<String>,
        point: Point,
        namespaces: Vec<(String, String)>,
    ) -> RestoreOptions {
        RestoreOptions { backup, point, namespaces }
    }

    fn includes(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.iter().any(|it| it.0 == namespace)
    }
}

/// The backup, later writes and namespaces that a restore reads.
pub struct Plan {
    pub backup: Backup,
    pub(super) writes: Writes,
    /// With their names in the cluster.
    pub(super) namespaces: Vec<(StoredNamespace, String)>,
    /// The time of the restored state, in microseconds since 2024.
    pub time_us: u64,
    /// Nodes whose writes at that time are known only from other nodes.
    pub missing_nodes: Vec<u32>,
    /// Whether the archive went on after that time, without the nodes that it needed.
    pub ends_at_gap: bool,
}

impl Plan {
    /// The names that the namespaces get in the cluster.
    #[must_use]
    pub fn namespace_names(&self) -> Vec<String> {
        self.namespaces.iter().map(|(_, name)| name.clone()).collect()
    }

    /// Describes each loss of drives that has taken keys from the chosen namespaces before the backup.
    #[doc(hidden)]
    #[must_use]
    pub fn losses(&self) -> Vec<String> {
        let is_chosen =
            |loss: &&Loss| self.namespaces.iter().any(|it| loss.namespaces.contains(&it.0.name));
        self.backup.losses.iter().filter(is_chosen).map(Loss::describe).collect()
    }

    /// How to request this state explicitly.
    fn advice(&self) -> String {
        let is_backup =
            matches!(&self.writes, Writes::Journals(chain, _) if chain.intervals.is_empty());
        restore_advice(&self.backup, (!is_backup).then_some(self.time_us))
    }

    /// Whether the archive continues its backup beyond this time, to its very end.
    fn is_past(&self, time_us: u64) -> bool {
        let Writes::Journals(chain, _) = &self.writes else { return false };
        let mut times = chain.intervals.iter().filter_map(|it| it.times);
        times.any(|it| it.ended_us >= time_us) && !self.has_unused_stops()
    }

    /// Whether the restored state is at least as late as this time, and no stop shows later writes.
    fn covers(&self, time_us: u64) -> bool {
        self.time_us >= time_us && !self.has_unused_stops()
    }

    fn has_unused_stops(&self) -> bool {
        matches!(&self.writes, Writes::Journals(chain, Point::Latest) if chain.has_unused_stops)
    }
}

/// The option that restores the state at a time, or without a time that of the backup.
fn restore_advice(backup: &Backup, time_us: Option<u64>) -> String {
    match time_us {
        Some(time_us) => format!("`--at {}`", format_time(time_us)),
        None => format!("`--backup {}` in place of --at", backup.name),
    }
}

/// The writes that follow the backup's tables.
pub(super) enum Writes {
    Journals(Chain, Point),
    /// Of earlier releases: the documents of the archive, and the greatest timestamp to restore.
    Tails(Vec<Backup>, Timestamp),
}

/// Why a backup does not lead to the wanted point.
enum UnusableBackup {
    /// An older backup may.
    TryOlder(BackupError),
    /// It leads only up to `reached_us`, which the error names. Unless `is_final`, an older backup may lead further.
    EndsEarly {
        error: BackupError,
        reached_us: u64,
        is_final: bool,
    },
    /// It was made after that time.
    IsLater,
    Final(BackupError),
}

impl From<BackupError> for UnusableBackup {
    fn from(error: BackupError) -> UnusableBackup {
        UnusableBackup::Final(error)
    }
}

/// Plans a restore.
pub fn plan<'a>(
    target: &'a Target,
    options: &'a RestoreOptions,
) -> LocalBoxFuture<'a, Result<Plan>> {
    Box::pin(async move {
        for (index, (name, new_name)) in options.namespaces.iter().enumerate() {
            if options.namespaces[..index]
                .iter()
                .any(|(other, new)| other == name || new == new_name)
            {
                return Err(BackupError::Usage(format!(
                    "--ns {name}={new_name}: each namespace can be named once"
                )));
            }
        }
        let plan = if let (Point::Time(time_us), None) = (options.point, &options.backup) {
            plan_any_cluster(target, options, time_us).await?
        } else {
            let backup = catalog::find(target, options.backup.as_deref()).await?;
            plan_found(target, backup, None, options).await?
        };
        Ok(plan_around_damage(target, &plan, options).await?.unwrap_or(plan))
    })
}

/// If the plan begins with a damaged backup: a plan for the same state from an exact one, whose archive has the writes.
async fn plan_around_damage(
    target: &Target,
    plan: &Plan,
    options: &RestoreOptions,
) -> Result<Option<Plan>> {
    let is_wanted = |damaged: &[String]| damaged.iter().any(|name| options.includes(name));
    if options.backup.is_some()
        || options.point == Point::Backup
        || !is_wanted(&plan.backup.damaged_namespaces)
    {
        return Ok(None);
    }
    let listing = Catalog::default().read(target).await?;
    let exact = listing.of_cluster(&plan.backup.cluster).rev().filter(|it| !is_wanted(&it.damaged));
    match plan_newest(target, exact, options).await {
        Err(BackupError::Negative(_)) => Ok(None),
        other => Ok(other?.filter(|it| it.covers(plan.time_us))),
    }
}

/// Refuses to choose the newest backup if only an older one may have some of the wanted keys.
async fn check_losses(target: &Target, newest: &Backup, options: &RestoreOptions) -> Result<()> {
    let is_wanted = |loss: &&Loss| loss.namespaces.iter().any(|name| options.includes(name));
    if !newest.losses.iter().any(|loss| is_wanted(&loss)) {
        return Ok(());
    }
    let entries = manifest::list(target, manifest::BACKUPS).await?;
    let mut choices = Vec::new();
    for loss in newest.losses.iter().filter(is_wanted) {
        let Some(entry) = entries.iter().find(|it| it.name == loss.backup) else { continue };
        let advice = format!("{}, so choose a backup with --backup", loss.describe());
        let before =
            manifest::load(target, entry).await.map_err(|error| error.with_advice(&advice))?;
        let until_us =
            chain::reach(target, &before).await?.filter(|it| follows_in_ms(*it, &before));
        let at = until_us.map(|it| format!(" --at {}", format_time(it))).unwrap_or_default();
        choices.push(format!(
            "{}. For the last state before that loss, use `--backup {}{at}`",
            loss.describe(),
            before.name
        ));
    }
    if choices.is_empty() {
        return Ok(());
    }
    Err(BackupError::Usage(format!(
        "cannot choose a backup: {}. For the newest backup, which may lack those keys, add `--backup {}`",
        choices.join(". Further "),
        newest.name
    )))
}

/// Whether a time still follows the backup when it is printed in milliseconds.
fn follows_in_ms(time_us: u64, backup: &Backup) -> bool {
    time_us > backup.wall().0 + 1000
}

/// Plans a restore into the cluster that `connector` reaches. If that cluster has archived more than the target
/// contains, the latest state is refused.
pub(super) fn plan_for<'a>(
    connector: &'a Connector,
    target: &'a Target,
    options: &'a RestoreOptions,
) -> LocalBoxFuture<'a, Result<Plan>> {
    Box::pin(async move {
        // The nodes are asked first, so that they are never ahead of a complete target. If they cannot be reached, the
        // restore reports that.
        let cluster = match options.point {
            Point::Latest => ClusterInfo::fetch(connector).await.ok(),
            Point::Backup | Point::Time(_) => None,
        };
        let plan = plan(target, options).await?;
        if options.backup.is_none() && !matches!(options.point, Point::Time(_)) {
            check_losses(target, &plan.backup, options).await?;
        }
        let (Some(cluster), Writes::Journals(chain, _), Some(base), false) =
            (cluster, &plan.writes, &plan.backup.interval, plan.ends_at_gap)
        else {
            return Ok(plan);
        };
        let was_stored = |next: &Position| {
            cluster
                .archived
                .iter()
                .any(|it| it.series == next.series && it.sequence >= next.sequence)
        };
        if !chain.next_positions(base).iter().any(was_stored) {
            return Ok(plan);
        }
        let advice = plan.advice();
        Err(BackupError::Negative(format!(
            "cannot restore the latest state: the newest files of the archive are missing. The cluster has archived \
         more than {target} contains. The last state in this target is restored with {advice}"
        )))
    })
}

/// Refuses to add archived writes to a backup that is incomplete for one of the wanted namespaces.
fn check_complete(backup: &Backup, options: &RestoreOptions) -> Result<()> {
    let incomplete = backup.incomplete_namespaces();
    let is_wanted = |name: &String| options.includes(name);
    match backup.incompleteness() {
        Some(what) if options.point != Point::Backup && incomplete.iter().any(is_wanted) => {
            Err(BackupError::Negative(format!(
                "cannot restore with --at: {what}; select those with --ns. Restore the incomplete namespaces without \
                 --at, or from an older backup that `annulus backup list` shows"
            )))
        }
        _ => Ok(()),
    }
}

/// Adds to a refusal how far the cluster's newest exact backup can be restored.
async fn name_last_complete_state(
    target: &Target,
    cluster: &str,
    refusal: BackupError,
) -> Result<BackupError> {
    let listing = Catalog::default().read(target).await?;
    let Some(exact) = listing.of_cluster(cluster).rfind(|it| it.is_exact()) else {
        return Ok(refusal);
    };
    let Some(exact) = manifest::load_intact(target, &exact.entry).await? else {
        return Ok(refusal);
    };
    let until_us = chain::reach(target, &exact).await?.filter(|it| follows_in_ms(*it, &exact));
    let advice = restore_advice(&exact, until_us);
    Ok(refusal.with_advice(&format!("the last complete state is restored with {advice}")))
}

/// Plans with the first of the `count` backups before the `newest` that fits.
async fn plan_older(
    target: &Target,
    cluster: &str,
    newest: &str,
    count: usize,
    options: &RestoreOptions,
) -> Result<Option<Plan>> {
    let listing = Catalog::default().read(target).await?;
    let older = listing.of_cluster(cluster).rev().filter(|it| it.entry.name != newest);
    match plan_newest(target, older.take(count), options).await {
        Err(BackupError::Negative(_)) => Ok(None),
        planned => planned,
    }
}

/// Plans with the backup that the options select. `whole_chain` is its chain, if the caller has loaded all of it.
pub(super) async fn plan_found(
    target: &Target,
    backup: Backup,
    whole_chain: Option<Chain>,
    options: &RestoreOptions,
) -> Result<Plan> {
    let (name, cluster) = (backup.name.clone(), backup.cluster.clone());
    if let (Err(refusal), None) = (check_complete(&backup, options), &options.backup) {
        let older = plan_older(target, &cluster, &name, usize::MAX, options).await?;
        return match older.filter(|plan| plan.is_past(backup.wall().0)) {
            Some(plan) => Ok(plan),
            None => Err(name_last_complete_state(target, &cluster, refusal).await?),
        };
    }
    let mut plan = match plan_from(target, backup, whole_chain, options).await {
        Ok(plan) => plan,
        // This backup may lack other replicas than the next step of the archive does.
        Err(UnusableBackup::EndsEarly { error, reached_us, is_final: false })
            if options.backup.is_none() =>
        {
            let listing = Catalog::default().read(target).await?;
            let planned = plan_newest(target, listing.of_cluster(&cluster).rev(), options).await?;
            planned.filter(|plan| plan.covers(reached_us)).ok_or(error)?
        }
        Err(
            UnusableBackup::TryOlder(error)
            | UnusableBackup::EndsEarly { error, .. }
            | UnusableBackup::Final(error),
        ) => return Err(error),
        Err(UnusableBackup::IsLater) => {
            return Err(BackupError::Negative(format!(
                "cannot restore that time from the backup {name}: it was made later"
            )));
        }
    };
    if !plan.has_unused_stops() {
        return Ok(plan);
    }
    // A backup requires the nodes of the time before it. After a node has left, the archive may require fewer.
    if options.backup.is_none()
        && let Some(older) = plan_older(target, &cluster, &name, 1, options).await?
        && older.covers(plan.time_us + 1)
    {
        return Ok(older);
    }
    // Later stops of the same nodes may hide earlier ones that are complete.
    if let Writes::Journals(chain, _) = &mut plan.writes
        && chain.end_at_gap(target, &plan.backup, chain.intervals.len(), plan.time_us).await?
    {
        plan.time_us =
            chain.intervals.last().and_then(Interval::complete_us).unwrap_or(plan.time_us);
    }
    Err(BackupError::Negative(format!(
        "cannot restore the latest state: stopped nodes may have later writes, but too few of them have stored those \
         writes, or a gap separates them from the backup. If the cluster still exists, run it until it has archived \
         them or made a new backup. The last complete state is restored with {}",
        plan.advice()
    )))
}

/// Plans with the one cluster that has a backup from before the time.
async fn plan_any_cluster(target: &Target, options: &RestoreOptions, time_us: u64) -> Result<Plan> {
    let listing = Catalog::default().read(target).await?;
    let earlier = listing.backups.iter().filter(|it| it.begun_us <= time_us);
    let newest: BTreeMap<&str, &Summary> = earlier.map(|it| (it.cluster.as_str(), it)).collect();
    if newest.len() > 1 {
        let choices = newest
            .values()
            .map(|it| format!("{} (cluster {})", it.entry.name, short_id(&it.cluster)));
        return Err(BackupError::Usage(format!(
            "cannot choose a backup: the target contains backups of several clusters from before that time. Add \
             --backup NAME; the newest of each cluster are {}",
            choices.collect::<Vec<_>>().join(" and ")
        )));
    }
    // A backup that was begun while the clock was ahead may fit too.
    let cluster = newest.into_values().chain(listing.backups.first()).next();
    if let Some(Summary { cluster, .. }) = cluster
        && let Some(plan) = plan_newest(target, listing.of_cluster(cluster).rev(), options).await?
    {
        return Ok(plan);
    }
    listing.check_readable()?;
    let error = "cannot restore that time: there is no backup from before it; `annulus backup list` shows all backups";
    Err(BackupError::Negative(error.to_owned()))
}

/// Plans with the first backup that fits; `None` if all were made after the time.
async fn plan_newest(
    target: &Target,
    backups: impl Iterator<Item = &Summary>,
    options: &RestoreOptions,
) -> Result<Option<Plan>> {
    // The first error, unless a later one names a newer state than it does.
    let (mut refusal, mut named_us) = (None, u64::MAX);
    for summary in backups {
        let planned = match manifest::load(target, &summary.entry).await {
            Err(damage @ BackupError::Negative(_)) => Err(UnusableBackup::TryOlder(damage)),
            loaded => plan_from(target, loaded?, None, options).await,
        };
        match planned {
            Ok(plan) => return Ok(Some(plan)),
            Err(UnusableBackup::IsLater) => {}
            Err(UnusableBackup::TryOlder(error)) => refusal = refusal.or(Some(error)),
            Err(UnusableBackup::EndsEarly { error, reached_us, is_final }) => {
                if refusal.is_none() || reached_us > named_us {
                    (refusal, named_us) = (Some(error), reached_us);
                }
                if is_final {
                    break;
                }
            }
            Err(UnusableBackup::Final(error)) => return Err(refusal.unwrap_or(error)),
        }
    }
    refusal.map_or(Ok(None), Err)
}

async fn plan_from(
    target: &Target,
    backup: Backup,
    whole_chain: Option<Chain>,
    options: &RestoreOptions,
) -> std::result::Result<Plan, UnusableBackup> {
    let Some(base) = &backup.interval else { return legacy::plan(target, backup, options).await };
    let point = options.point;
    let names = Vec::from_iter(options.namespaces.iter().map(|(name, _)| name.clone()));
    let mut chain = match point {
        Point::Backup => Chain::default(),
        Point::Latest => match whole_chain {
            Some(chain) => chain,
            None => Chain::load_for(target, &backup, &names, |_, _| false).await?,
        },
        Point::Time(_) if select(base, &[], point) == Err(Refusal::BackupIsLater) => {
            return Err(UnusableBackup::IsLater);
        }
        Point::Time(time_us) => {
            let last = chain::last_interval(target, &backup).await?;
            if last.is_some_and(|last| is_ambiguous(&last, time_us)) {
                return Err(UnusableBackup::Final(BackupError::Negative(format!(
                    "cannot restore {}: the cluster's clock was set back and showed that time twice. Choose another \
                     time, or a backup with --backup",
                    format_time(time_us)
                ))));
            }
            Chain::load_for(target, &backup, &names, |interval, _| reaches(interval, time_us))
                .await?
        }
    };
    check_complete(&backup, options).map_err(UnusableBackup::TryOlder)?;
    let mut count = chain.intervals.len();
    if point == Point::Latest {
        // The archive of a cluster that was lost node by node ends with incomplete documents.
        let refusal;
        (count, refusal) = first_gap(&chain.intervals, |it| refusal_of(base, it, options));
        let after_gap = || chain.documents.iter().zip(&chain.intervals).skip(count);
        if after_gap().any(|(document, interval)| document.has_files() || interval.is_complete())
            || chain.has_lost_end
            || chain.is_followed(target, &backup, |_| true).await?
        {
            let refusal = use_stops(target, &backup, &mut chain, options, refusal).await?;
            return Err(explain(&refusal, &backup, &chain, options));
        }
        chain.has_unused_stops |= chain.has_stopped_writes_in_gap(count);
    }
    let selected = select_complete(base, &chain.intervals[..count], options).map_err(|unknown| {
        match chain.has_unused_stops {
            true => unknown
                .with_advice("stopped nodes may have later namespaces that the archive lacks"),
            false => unknown,
        }
    });
    let selected = match selected? {
        Err(refusal) if matches!(point, Point::Time(_)) => {
            let refusal = use_stops(target, &backup, &mut chain, options, refusal).await?;
            count = chain.intervals.len();
            select_complete(base, &chain.intervals, options)?.map_err(|_| refusal)
        }
        selected => selected,
    };
    let (selection, namespaces) =
        selected.map_err(|refusal| explain(&refusal, &backup, &chain, options))?;
    let reached_us = selection.later.iter().rev().find_map(Interval::complete_us);
    let time_us = match point {
        Point::Time(time_us) => time_us,
        Point::Backup | Point::Latest => reached_us.unwrap_or(0).max(backup.wall().0),
    };
    let ends_at_gap = count < chain.intervals.len();
    let (missing_nodes, count) = (selection.missing_nodes(), selection.later.len());
    chain.intervals.truncate(count);
    chain.documents.truncate(count);
    Ok(Plan {
        backup,
        writes: Writes::Journals(chain, point),
        namespaces,
        time_us,
        missing_nodes,
        ends_at_gap,
    })
}

/// Ends the chain with the last writes of stopped nodes, if they precede its first gap. Returns why it goes no further.
async fn use_stops(
    target: &Target,
    backup: &Backup,
    chain: &mut Chain,
    options: &RestoreOptions,
    refusal: Refusal,
) -> Result<Refusal> {
    let gap = before_first_gap(backup, &chain.intervals, options).len();
    let mut has_ended = false;
    // The interval of the time may be complete, but contain a restart with an unchecked clock.
    if let Point::Time(time_us) = options.point {
        let is_before = |it: &Interval| it.times.is_some() && !reaches(it, time_us);
        let count = chain.intervals[..gap].iter().rposition(is_before).map_or(0, |index| index + 1);
        has_ended = count < gap && chain.end_at_gap(target, backup, count, time_us).await?;
    }
    Ok(match (has_ended || chain.end_at_gap(target, backup, gap, 0).await?, refusal) {
        (true, Refusal::Gap(_, cause)) => Refusal::Gap(chain.intervals.len(), cause),
        (_, refusal) => refusal,
    })
}

/// The first intervals that are complete for the wanted namespaces.
fn before_first_gap<'a>(
    backup: &Backup,
    later: &'a [Interval],
    options: &RestoreOptions,
) -> &'a [Interval] {
    let latest = RestoreOptions { point: Point::Latest, ..options.clone() };
    let Some(base) = &backup.interval else { return later };
    &later[..first_gap(later, |it| refusal_of(base, it, &latest)).0]
}

fn refusal_of(base: &Interval, later: &[Interval], options: &RestoreOptions) -> Option<Refusal> {
    select_complete(base, later, options).ok()?.err()
}

type CompleteSelection<'a> = (Selection<'a>, Vec<(StoredNamespace, String)>);

/// Selects the point and the namespaces, and checks that none of their writes is missing.
fn select_complete<'a>(
    base: &'a Interval,
    later: &'a [Interval],
    options: &RestoreOptions,
) -> Result<std::result::Result<CompleteSelection<'a>, Refusal>> {
    let selection = match select(base, later, options.point) {
        Ok(selection) => selection,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let chosen = choose(&selection.namespaces, options);
    // A namespace that is not found may have been created during a gap.
    let wanted: Vec<StoredNamespace> = match &chosen {
        Ok(chosen) => chosen.iter().map(|(stored, _)| stored.clone()).collect(),
        Err(_) => selection.namespaces.clone(),
    };
    match selection.check(&wanted) {
        Ok(()) => Ok(Ok((selection, chosen?))),
        Err(refusal) => Ok(Err(refusal)),
    }
}

/// The namespaces to restore, and their names in the cluster.
fn choose(
    existing: &[StoredNamespace],
    options: &RestoreOptions,
) -> Result<Vec<(StoredNamespace, String)>> {
    if options.namespaces.is_empty() {
        return Ok(existing.iter().map(|it| (it.clone(), it.name.clone())).collect());
    }
    let find = |(name, new_name): &(String, String)| {
        let found = existing.iter().find(|it| it.name == *name).ok_or_else(|| {
            let names = existing.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
            BackupError::Negative(format!(
                "the backup has no namespace `{name}` at that time; it has: {names}"
            ))
        })?;
        Ok((found.clone(), new_name.clone()))
    };
    options.namespaces.iter().map(find).collect()
}

/// A wanted namespace that does not exist at a time, or without a time in the backup.
fn absent_namespace<'a>(
    backup: &Backup,
    later: &[Interval],
    time_us: Option<u64>,
    options: &'a RestoreOptions,
) -> Option<&'a str> {
    let point = time_us.map_or(Point::Backup, Point::Time);
    let existing = select(backup.interval.as_ref()?, later, point).ok()?.namespaces;
    let mut wanted = options.namespaces.iter().map(|(name, _)| name.as_str());
    wanted.find(|name| !existing.iter().any(|it| it.name == *name))
}

fn explain(
    refusal: &Refusal,
    backup: &Backup,
    chain: &Chain,
    options: &RestoreOptions,
) -> UnusableBackup {
    let point = options.point;
    let usable = match refusal {
        Refusal::BackupIsLater => return UnusableBackup::IsLater,
        Refusal::Gap(index, _) => &chain.intervals[..*index],
        Refusal::ArchiveEnds | Refusal::ClockInDoubt => &chain.intervals[..],
    };
    // The refusal may hide an earlier gap.
    let usable = before_first_gap(backup, usable, options);
    let is_before =
        |time_us: &u64| !matches!(point, Point::Time(wanted_us) if *time_us >= wanted_us);
    let until_us = usable.iter().rev().filter_map(Interval::complete_us).find(is_before);
    let until_us = until_us.filter(|it| follows_in_ms(*it, backup));
    let advice = match absent_namespace(backup, usable, until_us, options) {
        None => format!("is restored with {}", restore_advice(backup, until_us)),
        Some(name) => {
            format!("has no namespace `{name}`. Check the name, or choose a later time or backup")
        }
    };
    let cause = match (refusal, &chain.damage) {
        (Refusal::Gap(_, gap), _) if gap.nodes.is_empty() => {
            "the archive has a gap, because the cluster restarted or the archiver was stopped"
                .to_owned()
        }
        (Refusal::Gap(_, gap), _) => format!(
            "the archive has a gap in the namespace `{}`: it lacks the writes of {}, which restarted, joined, left, lost a \
             drive or could not be reached. Other namespaces may be complete; select them with --ns",
            gap.namespace,
            name_nodes(&gap.nodes)
        ),
        (Refusal::ClockInDoubt, _) => {
            "the cluster's clock stepped, its nodes disagreed, or a node had not checked its clock since its start"
                .to_owned()
        }
        (_, Some(damage)) => damage.to_string(),
        _ if chain.intervals.is_empty() => {
            format!("no archive continues the backup {}; a running archive lags by 10 s", backup.name)
        }
        _ if point == Point::Latest => "the archive has a gap before its last writes".to_owned(),
        _ if usable.len() == chain.intervals.len() && chain.ends_with_latest_stops() => format!(
            "the archive does not reach that time, because too many nodes had stopped. `--backup {} --at latest` \
             restores all writes that those nodes have stored",
            backup.name
        ),
        _ if !chain.rest.is_empty() => {
            "the archive does not reach that time, because of a gap or a transfer of the target".to_owned()
        }
        _ => "the archive does not reach that time. If the cluster is still running, keep it running and try again in 20 s"
            .to_owned(),
    };
    let wanted = match point {
        Point::Time(time_us) => format_time(time_us),
        Point::Backup | Point::Latest => "the latest state".to_owned(),
    };
    let error = BackupError::Negative(format!(
        "cannot restore {wanted}: {cause}. The last complete state before it {advice}; `annulus backup list` \
         shows all backups"
    ));
    let reached_us = until_us.unwrap_or(backup.wall().0);
    UnusableBackup::EndsEarly {
        error,
        reached_us,
        is_final: usable.len() > usize::from(chain.has_replaced_gap),
    }
}
