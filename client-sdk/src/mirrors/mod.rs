//! Mirrors between two clusters: their state, failovers and rehearsals. See
//! `docs/guide/mirroring.md`.
//!
//! Invariant: an empty list or an empty name never means all volumes. Only
//! [`MirrorSelection::all`] does.

pub(crate) mod peers;
pub(crate) mod settings;

use crate::error::Context;
use crate::info::unless_empty;
use crate::{
    Client, DeleteOptions, Error, ErrorKind, ListOptions, MirrorRole, MirrorState, Result,
    Selector, VolumeInfo,
};
use ogee_common::clock;
use ogee_common::name::REHEARSAL_LABEL;
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The polling interval of a wait. Each poll makes the MDS check all selected volumes.
const ASK_INTERVAL: Duration = Duration::from_millis(500);

/// A mirrored volume, as this site knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct MirrorInfo {
    /// The volume's path at this site.
    pub volume: String,
    /// The volume's id at this site.
    pub volume_id: u64,
    /// The disk id that it has wherever it is primary.
    pub disk_id: String,
    /// The other site.
    pub peer: String,
    /// The name of the source's policy.
    pub policy: String,
    /// Volumes with the same group and peer share their syncs. 16 hexadecimal digits.
    pub group: String,
    /// The volume's role at this site.
    pub role: MirrorRole,
    /// The volume's role at the other site, as of the last contact.
    pub peer_role: MirrorRole,
    /// The state of the mirror.
    pub state: MirrorState,
    /// A human-readable description of what is wrong and which command to run. May be empty.
    pub detail: String,
    /// The time between syncs.
    pub interval_seconds: u32,
    /// The secondary has all writes from before this time, by this site's clock.
    pub as_of_unix_ms: Option<u64>,
    /// The age of `as_of_unix_ms`. A forced promotion loses the writes of this period. Both fields
    /// are `None` before the first sync, and while a jump of this site's clock has made them
    /// unknown.
    pub lag_ms: Option<u64>,
    /// At the secondary: the name of the snapshot with the last whole sync.
    pub snapshot: Option<String>,
    /// At the secondary: the offset that a running sync has reached.
    pub done_bytes: u64,
    /// The offset at which the running sync ends; 0 if none is running.
    pub total_bytes: u64,
    /// At the secondary: the last sync of its whole group.
    pub last_sync: Option<MirrorSyncStats>,
    /// At the secondary: the syncs so far, with those that found no change.
    pub syncs: u64,
    /// What comparing the content of the two sites has found.
    pub verification: MirrorVerification,
}

/// What comparing a secondary with its source has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct MirrorVerification {
    /// When the whole volume was last compared, by the secondary's clock.
    pub finished_unix_ms: Option<u64>,
    /// The total size of the blocks of 1 MiB that are known to differ.
    pub differing_bytes: u64,
    /// The offset of the first such block.
    pub first_difference: Option<u64>,
    /// At the secondary: the offset that a running comparison has reached.
    pub done_bytes: u64,
    /// Where that comparison ends; 0 if none runs.
    pub total_bytes: u64,
}

impl MirrorVerification {
    fn of(found: m::MirrorVerification) -> Self {
        Self {
            finished_unix_ms: Some(found.finished_unix_ms).filter(|then| *then != 0),
            differing_bytes: found.differing_bytes,
            first_difference: (found.differing_bytes > 0).then_some(found.first_difference),
            done_bytes: found.done_bytes,
            total_bytes: found.total_bytes,
        }
    }
}

/// What one sync has cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct MirrorSyncStats {
    /// The changed pages.
    pub data_bytes: u64,
    /// The bytes that were sent over the network for the changed pages.
    pub wire_bytes: u64,
    /// The duration of the sync in milliseconds.
    pub millis: u64,
}

impl MirrorInfo {
    fn of(mirror: m::Mirror) -> Self {
        let stats = |m::MirrorSyncStats { data_bytes, wire_bytes, millis }| MirrorSyncStats {
            data_bytes,
            wire_bytes,
            millis,
        };
        Self {
            role: MirrorRole::of(mirror.role()),
            peer_role: MirrorRole::of(mirror.peer_role()),
            state: MirrorState::of(mirror.state()),
            volume: mirror.path,
            volume_id: mirror.volume,
            disk_id: mirror.disk,
            peer: mirror.peer,
            policy: mirror.policy,
            group: format!("{:016x}", mirror.group),
            detail: mirror.detail,
            interval_seconds: mirror.interval_seconds,
            as_of_unix_ms: mirror.as_of_unix_ms,
            lag_ms: mirror.lag_ms,
            snapshot: unless_empty(mirror.snapshot),
            done_bytes: mirror.done_bytes,
            total_bytes: mirror.total_bytes,
            last_sync: mirror.last_sync.map(stats),
            syncs: mirror.syncs,
            verification: MirrorVerification::of(mirror.verification.unwrap_or_default()),
        }
    }
}

/// Selects mirrored volumes. A volume must meet every condition. With no condition, or with an
/// empty name, the call fails with [`ErrorKind::InvalidArgument`].
#[derive(Debug, Clone, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct MirrorSelection {
    all: bool,
    paths: Vec<Selector>,
    peer: Option<String>,
    policy: Option<String>,
}

impl MirrorSelection {
    /// A selection without conditions.
    pub fn new() -> Self {
        Self::default()
    }

    /// Lets a selection without conditions mean all mirrored volumes.
    pub fn all(mut self, all: bool) -> Self {
        self.all = all;
        self
    }

    /// Selects these volumes, and the volumes below these folders.
    pub fn paths(mut self, paths: impl IntoIterator<Item: Into<Selector>>) -> Self {
        self.paths.extend(paths.into_iter().map(Into::into));
        self
    }

    /// Selects the volumes that are mirrored to or from this peer.
    pub fn peer<'a>(mut self, peer: impl Into<Option<&'a str>>) -> Self {
        self.peer = peer.into().map(str::to_owned);
        self
    }

    /// Selects the volumes that the source site's policy with this name mirrors.
    pub fn policy<'a>(mut self, policy: impl Into<Option<&'a str>>) -> Self {
        self.policy = policy.into().map(str::to_owned);
        self
    }

    fn message(&self) -> Result<m::MirrorSelection> {
        let invalid = |why| Err(Error::new(ErrorKind::InvalidArgument, why));
        if self.peer.iter().chain(&self.policy).any(String::is_empty) {
            return invalid("the name of a peer or a policy is empty");
        }
        let path = |path: &Selector| Selector::from(path.as_ref().trim_end_matches('/')).volume();
        let selection = m::MirrorSelection {
            paths: self.paths.iter().map(path).collect::<Result<_>>()?,
            peer: self.peer.clone().unwrap_or_default(),
            policy: self.policy.clone().unwrap_or_default(),
        };
        if !self.all && selection == m::MirrorSelection::default() {
            return invalid("select mirrors by paths, peer or policy, or ask for all");
        }
        Ok(selection)
    }
}

/// What to do with mirrored volumes. All but `Stop` also apply to the rest of each group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MirrorAction {
    /// Makes secondaries primary, once the peer is demoted and all its writes are here. With
    /// `force`: at once, on the last whole sync.
    Promote,
    /// Makes primaries read-only. With `force`, it takes them from their clients.
    Demote,
    /// Replaces the content of demoted volumes, and of secondaries that are known to differ, with
    /// the peer's. The former content is kept as a snapshot. With `force`, it copies all data,
    /// whether or not it is known to differ.
    Resync,
    /// Starts a sync now, and waits for it. Works at either site.
    Sync,
    /// Clones the last whole sync of secondaries. The clones have disk ids of their own.
    Rehearse,
    /// Turns the volumes into ordinary, unmirrored ones. A mirror that has not ended needs `force`.
    Stop,
    /// Compares secondaries with their sources, and waits for the end. It changes no data.
    /// Differences are not an error, so check each [`MirrorInfo::verification`].
    Verify,
}

impl MirrorAction {
    const fn message(self) -> m::MirrorAction {
        match self {
            Self::Promote => m::MirrorAction::Promote,
            Self::Demote => m::MirrorAction::Demote,
            Self::Resync => m::MirrorAction::Resync,
            Self::Sync => m::MirrorAction::Sync,
            Self::Rehearse => m::MirrorAction::Rehearse,
            Self::Stop => m::MirrorAction::Stop,
            Self::Verify => m::MirrorAction::Verify,
        }
    }
}

/// For [`Client::change_mirrors`].
#[derive(Debug, Clone, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct MirrorOptions {
    force: bool,
    dry_run: bool,
    accept_damage: bool,
    name: String,
    since_unix_ms: u64,
    timeout: Option<crate::calls::Seconds>,
}

impl MirrorOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// See each [`MirrorAction`].
    pub fn force(mut self, force: bool) -> Self {
        self.force = force;
        self
    }

    /// Only checks, and returns what would change.
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        self
    }

    /// Promotes, rehearses or stops even in the state [`MirrorState::Damaged`].
    pub fn accept_damage(mut self, accept_damage: bool) -> Self {
        self.accept_damage = accept_damage;
        self
    }

    /// The name of a rehearsal, and the folder of its clones. If empty, `rehearsal`.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// The longest wait for the other site. By default there is no limit.
    pub fn timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.timeout = timeout.into().map(crate::calls::Seconds);
        self
    }

    /// Continues a wait: [`MirrorOutcome::since_unix_ms`] of the previous call.
    pub fn since(mut self, unix_ms: u64) -> Self {
        self.since_unix_ms = unix_ms;
        self
    }
}

/// What an action did to one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct MirrorChange {
    /// The mirror just before the action, so its lag is what a forced promotion has lost. After a
    /// verification, it contains the result.
    pub mirror: MirrorInfo,
    /// Why nothing was done to it. A demotion or promotion also lists the volumes that stay behind
    /// because they have no mirror. Of those, `mirror` has only the path.
    pub skipped: Option<String>,
    /// The path of a rehearsal's clone, or the name of a resync's snapshot.
    pub made: Option<String>,
}

/// What came of an action that may have to wait for the other site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct MirrorOutcome {
    /// What the action is still waiting for, or absent if it is done. To keep waiting, repeat the
    /// call with `since_unix_ms`.
    pub waits_for: Option<String>,
    /// Identifies the start of the wait. It may be ahead of the wall clock.
    pub since_unix_ms: u64,
    /// One for each volume.
    pub changes: Vec<MirrorChange>,
}

impl MirrorOutcome {
    fn of(reply: m::ChangeMirrorsReply) -> Self {
        let change = |m::MirrorChange { mirror, skipped, made }| MirrorChange {
            mirror: MirrorInfo::of(mirror.unwrap_or_default()),
            skipped: unless_empty(skipped),
            made: unless_empty(made),
        };
        Self {
            waits_for: unless_empty(reply.waits_for),
            since_unix_ms: reply.since_unix_ms,
            changes: reply.changes.into_iter().map(change).collect(),
        }
    }

    /// The changes, or [`ErrorKind::TimedOut`] if the action is not done.
    pub fn done(self) -> Result<Vec<MirrorChange>> {
        let Some(what) = self.waits_for else { return Ok(self.changes) };
        Err(Error::new(ErrorKind::TimedOut, format!("nothing was changed; it waits for {what}")))
    }
}

#[ogee_sdk_macros::calls("mirrors")]
impl Client {
    /// The selected mirrors, by rising id of their volumes.
    #[call]
    pub async fn mirrors(
        &self,
        #[call(flatten)] selection: &MirrorSelection,
    ) -> Result<Vec<MirrorInfo>> {
        self.list_mirrors(selection, 0, usize::MAX).await
    }

    /// The first `limit` selected mirrors whose volumes have an id above `after_id`.
    #[call]
    pub async fn list_mirrors(
        &self,
        #[call(flatten)] selection: &MirrorSelection,
        #[call(default)] after_id: u64,
        #[call(default = usize::MAX)] limit: usize,
    ) -> Result<Vec<MirrorInfo>> {
        let mut found = vec![];
        let mut next = Some(after_id);
        while let Some(after) = next.filter(|_| found.len() < limit) {
            let request = m::ListMirrorsRequest { selection: Some(selection.message()?), after };
            let page = self.mds()?.list_mirrors(request).await.context("list mirrors")?;
            next = page.next_after;
            found.extend(page.mirrors);
        }
        Ok(found.into_iter().take(limit).map(MirrorInfo::of).collect())
    }

    /// Applies `action` to the selected mirrors, and waits for the other site if necessary. It
    /// checks all volumes first, and then changes each group atomically. If the call is
    /// interrupted, repeat it, because the cluster does not continue a promotion by itself. Check
    /// each [`MirrorChange::skipped`]: a volume without a complete sync is skipped, and does not
    /// block the others.
    ///
    /// # Errors
    /// [`ErrorKind::InUse`] if a mirror's state does not allow it; [`ErrorKind::Attached`];
    /// [`ErrorKind::TimedOut`] after [`MirrorOptions::timeout`], with nothing changed.
    #[call]
    pub async fn change_mirrors(
        &self,
        action: MirrorAction,
        #[call(flatten)] selection: &MirrorSelection,
        #[call(flatten)] options: &MirrorOptions,
    ) -> Result<Vec<MirrorChange>> {
        self.try_change_mirrors(action, selection, options).await?.done()
    }

    /// Like [`Client::change_mirrors`], but after the timeout it returns what it waits for.
    #[call]
    pub async fn try_change_mirrors(
        &self,
        action: MirrorAction,
        #[call(flatten)] selection: &MirrorSelection,
        #[call(flatten)] options: &MirrorOptions,
    ) -> Result<MirrorOutcome> {
        let began = clock::now();
        let action = action.message();
        let mut request = m::ChangeMirrorsRequest {
            action: action.into(),
            selection: Some(selection.message()?),
            force: options.force,
            dry_run: options.dry_run,
            accept_damage: options.accept_damage,
            name: options.name.clone(),
            since_unix_ms: options.since_unix_ms,
        };
        loop {
            let reply =
                self.mds()?.change_mirrors(request.clone()).await.context(action.as_str())?;
            let is_over = options.timeout.is_some_and(|timeout| began.elapsed() >= timeout.0);
            if reply.waits_for.is_empty() || is_over {
                return Ok(MirrorOutcome::of(reply));
            }
            request.since_unix_ms = reply.since_unix_ms;
            self.pause(ASK_INTERVAL).await?;
        }
    }

    /// Moves the clones of a rehearsal and their snapshots to the trash, one by one, and returns
    /// them. A clone stays if it was renamed out of the rehearsal's folder. With `force`, it takes
    /// them from their guests.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such clone; [`ErrorKind::Attached`].
    #[call(delete = "/v1/rehearsals/{name}")]
    pub async fn end_rehearsal(
        &self,
        name: &str,
        #[call(default)] force: bool,
    ) -> Result<Vec<VolumeInfo>> {
        let fail =
            |kind, why: &str| Err(Error::new(kind, format!("end rehearsal {name:?}: {why}")));
        let labelled = ListOptions::new().labels([(REHEARSAL_LABEL, name)]);
        let mut clones = self.list_volumes(&labelled).await?.volumes;
        // Do not trust the label alone, because the other site controls the labels of a mirrored
        // volume.
        clones.retain(|clone| {
            let folder = clone.path.split('/').nth(usize::from(!clone.tenant.is_empty()));
            folder == Some(name) && clone.mirror_role.is_none()
        });
        if clones.is_empty() {
            return fail(ErrorKind::NotFound, "it has no clones; see: ogee volume ls -r");
        }
        if let Some(used) = clones.iter().find(|clone| clone.attached && !force) {
            let why = format!("{} has {} attached; stop that first", used.attached_by, used.path);
            return fail(ErrorKind::Attached, &why);
        }
        let options = DeleteOptions::new().force(force).with_snapshots(true);
        for clone in &clones {
            self.delete_volume(clone, &options).await?;
        }
        Ok(clones)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_variable_of_a_script_does_not_select_everything() {
        let new = MirrorSelection::new;
        let slips = [
            new(),
            new().paths([""]),
            new().paths(["/"]),
            new().peer("east").policy(""),
            new().all(true).peer(""),
        ];
        for slip in slips {
            assert!(slip.message().is_err(), "{slip:?}");
        }
        assert_eq!(new().all(true).message().unwrap(), m::MirrorSelection::default());
        assert_eq!(new().paths(["prod/", "id:3"]).message().unwrap().paths, ["prod", "id:3"]);
    }
}
