//! Promote, demote and the other actions of admins.
//!
//! Invariants:
//! - All selected groups are checked before the first is changed, and each changes in one command.
//! - A planned promotion relies only on a catalog that was fetched from the peer after the admin's
//!   request.
//! - Requests are not stored, so nothing is promoted after the caller has given up.

use super::link::{PeerFacts, PeerLink, is_downstream, is_handed_over};
use super::secondary::Secondaries;
use super::views::{MirrorRows, MirrorViews, Selection, needs_admin};
use super::{SENT_MAX, command, date, now_ms};
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::snapshots::calls::detached;
use ogee_common::id::{PeerId, VolumeId};
use ogee_common::{clock, rng};
use ogee_mds_machine::access::rows::PeerRow;
use ogee_mds_machine::apply::apply;
use ogee_mds_machine::command::{Command, Envelope};
use ogee_mds_machine::mirrors;
use ogee_mds_machine::mirrors::commands::MirrorCommand;
use ogee_mds_machine::mirrors::refusal::MirrorRefusal;
use ogee_mds_machine::mirrors::roles::{ChangedGroup, ChangedMirror, RoleChange, rehearsal_path};
use ogee_mds_machine::mirrors::rows::MirrorRow;
use ogee_mds_machine::mirrors::verification::is_comparable;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::mds::{self, MirrorAction, MirrorState};
use ogee_proto::policy::is_below;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

const GROUPS_PER_COMMAND: usize = 32;
/// How many replies are kept for retries. They cannot be recomputed, because only the first reply
/// knows what a forced promotion has lost.
const REPLIES_KEPT: usize = 16;
/// What a verification waits for.
const COMPARISON: &str = "the comparison with the other site";

/// What an action means for one volume.
enum Verdict {
    /// Change the volume. If a point is given, do so only if that is still its newest point.
    Change(Option<u64>),
    /// The volume is already in the state that the action would produce, for this reason.
    Skip(&'static str),
    /// The action does not apply to this volume. That is an error only if it applies to no selected
    /// volume.
    Unfit(MirrorRefusal),
    Wait(String),
}

/// One selected volume.
struct Case<'a> {
    row: &'a MirrorRow,
    shown: &'a mds::Mirror,
    peer: &'a PeerFacts,
    request: &'a mds::ChangeMirrorsRequest,
    /// The volume's mirror has ended, and the admin's selection includes it without naming it. See
    /// [`is_left_over`].
    is_left_over: bool,
    /// The caller has sent this request before, and repeats it to wait until the action has
    /// finished.
    is_repeated: bool,
}

impl Case<'_> {
    fn verdict(&self, link: &mut PeerLink) -> Result<Verdict, MirrorRefusal> {
        use MirrorAction::{Demote, Promote, Rehearse, Resync, Stop, Sync, Verify};
        use ogee_mds_machine::mirrors::rows::MirrorRole::{Demoted, Primary, Secondary};
        let Self { row, request, .. } = self;
        let path = self.shown.path.clone();
        Ok(match (request.action(), row.role) {
            (Sync, _) => self.sync(link)?,
            (Verify, _) => self.verify(link)?,
            (Promote, Primary) => Verdict::Skip("it is primary already"),
            (Promote, _) if !request.force => self.planned_promotion(link)?,
            (Promote | Rehearse, Secondary) if self.is_left_over => Verdict::Skip(
                "the source has deleted it, or mirrors it no more; to include it, give its name",
            ),
            (Promote | Rehearse, Secondary) if row.points.is_empty() => {
                Verdict::Unfit(MirrorRefusal::NoSync { path })
            }
            (Demote, Demoted) => Verdict::Skip("it is demoted already"),
            (Demote, Secondary) => Verdict::Skip("it is a secondary already"),
            (Resync, _) if row.needs_full_copy => {
                Verdict::Skip("it is being copied in full already")
            }
            (Resync, Secondary) if row.points.is_empty() || row.has_ended => {
                Verdict::Skip("it is a secondary that has no whole sync, or whose mirror has ended")
            }
            (Resync, Secondary) if row.verification.known.bytes == 0 && !request.force => {
                Verdict::Skip("it is a secondary already, and is not known to differ")
            }
            // Wait, because the incremental sync that an earlier resync has allowed may still be
            // running.
            (Resync, Demoted) if row.may_be_replaced && request.force => self.waits_for_sync(link),
            (Resync, Demoted) if row.may_be_replaced => Verdict::Skip("it is resynced already"),
            (Resync, Primary) => Verdict::Unfit(MirrorRefusal::IsPrimary { path }),
            (Rehearse, Primary | Demoted) => Verdict::Unfit(MirrorRefusal::NotSecondary { path }),
            (Stop, Secondary | Demoted) if !row.has_ended && !request.force => {
                return Err(MirrorRefusal::NotEnded { path });
            }
            _ => Verdict::Change(None),
        })
    }

    fn waits_for_sync(&self, link: &PeerLink) -> Verdict {
        let cause = link.cause(self.peer, self.row).map(|(why, _)| format!(" ({why})"));
        Verdict::Wait(format!("a sync of {}{}", self.shown.path, cause.unwrap_or_default()))
    }

    fn sync(&self, link: &mut PeerLink) -> Result<Verdict, MirrorRefusal> {
        let Self { row, shown, request, .. } = self;
        let blocked = |why: &str| MirrorRefusal::blocked(&shown.path, why);
        let since = request.since_unix_ms;
        let as_of = shown.as_of_unix_ms.map(|then| self.peer.clock.mirror_ms(then));
        let is_current = as_of.is_some_and(|as_of| as_of >= since) && !row.needs_full_copy;
        // Trust only a catalog that was fetched after the request. An older one may be from before
        // an admin repaired the peer.
        let is_known = link.fetched.as_ref().is_some_and(|(asked, _)| *asked > since);
        match shown.state() {
            _ if request.dry_run => return Ok(Verdict::Change(None)),
            MirrorState::Ok
            | MirrorState::Differs
            | MirrorState::HandedOver
            | MirrorState::Late
                if is_current =>
            {
                return Ok(Verdict::Change(None));
            }
            MirrorState::Ended if is_known => return Ok(Verdict::Unfit(blocked(&shown.detail))),
            MirrorState::Paused if is_known => return Err(blocked("the secondary has paused it")),
            state if needs_admin(state) && is_known => return Err(blocked(&shown.detail)),
            _ => {}
        }
        if let Some(obstacle) = &self.peer.obstacle {
            return Err(blocked(obstacle));
        }
        let group = link.groups.entry(row.group).or_default();
        if group.sync_unix_ms < since {
            group.sync_unix_ms = since;
            group.attempts = 0;
        }
        Ok(self.waits_for_sync(link))
    }

    fn verify(&self, link: &PeerLink) -> Result<Verdict, MirrorRefusal> {
        let Self { row, shown, peer, .. } = self;
        let path = shown.path.clone();
        let refusal =
            |why: &str| MirrorRefusal::NotVerifiable { path: path.clone(), why: why.into() };
        let state = &row.verification;
        Ok(match &peer.obstacle {
            _ if !row.is_secondary() => Verdict::Unfit(MirrorRefusal::NotSecondary { path }),
            _ if row.points.is_empty() => Verdict::Unfit(MirrorRefusal::NoSync { path }),
            _ if row.has_ended => Verdict::Unfit(refusal(&shown.detail)),
            _ if self.is_repeated && !state.is_requested => match state.finished_unix_ms {
                0 => Verdict::Unfit(refusal("it was copied anew meanwhile; try again")),
                _ => Verdict::Change(None),
            },
            Some(obstacle) => return Err(refusal(obstacle)),
            None if needs_admin(shown.state()) => return Err(refusal(&shown.detail)),
            None if peer.is_paused => {
                let advice = format!("it is paused; run: ogee peer set {} --resume", peer.name);
                return Err(refusal(&advice));
            }
            None if !self.is_repeated => Verdict::Change(None),
            None if !is_comparable(row) => self.waits_for_sync(link),
            None => {
                let failure = link.verifying.failure(VolumeId(shown.volume));
                let cause = failure.map(|(why, _)| why.to_owned());
                let cause = cause.or_else(|| Some(link.cause(peer, row)?.0));
                let cause = cause.map(|why| format!(" ({path}: {why})")).unwrap_or_default();
                Verdict::Wait(format!("{COMPARISON}{cause}"))
            }
        })
    }

    fn planned_promotion(&self, link: &PeerLink) -> Result<Verdict, MirrorRefusal> {
        let Self { row, shown, peer, request, .. } = self;
        let name = &peer.name;
        let refusal = |why| MirrorRefusal::NotHandedOver { path: shown.path.clone(), why };
        let is_fresh = |asked: u64| asked > request.since_unix_ms && link.worker().is_some();
        let catalog = match (&peer.obstacle, &link.fetched) {
            (None, Some((asked, Ok(catalog)))) if is_fresh(*asked) => catalog,
            (None, Some((asked, Err(why)))) if is_fresh(*asked) => {
                return Err(refusal(format!(
                    "may lack writes, and {name} does not answer ({why})"
                )));
            }
            (Some(why), _) => return Err(refusal(format!("may lack writes ({why})"))),
            _ => return Ok(Verdict::Wait(format!("an answer from {name}"))),
        };
        let Some(entry) = catalog.entries.get(&row.disk) else {
            return Ok(Verdict::Unfit(refusal(format!("is not mirrored by {name} any more"))));
        };
        let mut group = catalog.offered.get(&entry.group).into_iter().flatten();
        if group.any(|disk| catalog.entries[disk].role() == mds::MirrorRole::Primary) {
            let path = shown.path.clone();
            return Err(MirrorRefusal::StillPrimary { path, peer: name.clone(), disk: row.disk });
        }
        if !is_downstream(row, entry) {
            let why = refusal(format!("was not handed over by {name}, which may be promoted too"));
            // If the peer still has the volume as a secondary, it never failed over, so skip it
            // instead of failing. An error would push the admin to force the failback of all the
            // other volumes.
            let has_stayed = entry.role() == mds::MirrorRole::Secondary;
            return if has_stayed { Ok(Verdict::Unfit(why)) } else { Err(why) };
        }
        if needs_admin(shown.state()) {
            return Err(MirrorRefusal::blocked(&shown.path, &shown.detail[..]));
        }
        let is_sound = shown.state() != MirrorState::Damaged || request.accept_damage;
        if is_handed_over(row, entry) && is_sound && !row.needs_full_copy {
            return Ok(Verdict::Change(Some(entry.point)));
        }
        if peer.is_paused {
            return Err(refusal(format!("lacks writes; run: ogee peer set {name} --resume")));
        }
        Ok(self.waits_for_sync(link))
    }
}

type Groups = BTreeMap<(PeerId, u64), MirrorRows>;

/// Whether a volume should be left out of an action, because its mirror has ended, as have those of
/// all volumes that share its last sync, and the admin has named none of them. Its data may be
/// months old, and promoting it would bring a deleted volume back at both sites.
fn is_left_over(row: &MirrorRow, group: &MirrorRows, selection: &Selection) -> bool {
    let mut sync = group.iter().filter(|(_, member)| member.current() == row.current());
    sync.all(|(id, member)| member.has_ended && !selection.volumes.contains(id))
}

/// Carries out `ChangeMirrors`.
pub(crate) struct MirrorChanges {
    pub(crate) core: Arc<Core>,
    pub(crate) mirror_views: Arc<MirrorViews>,
    pub(crate) secondaries: Arc<Secondaries>,
    /// The replies to recent requests, for retries. The lock is held for a whole call, so that
    /// calls run one at a time.
    pub(crate) replies: tokio::sync::Mutex<VecDeque<(RequestId, mds::ChangeMirrorsReply)>>,
}

/// `None` for a request that only waits, and changes no row.
fn change_of(r: &mds::ChangeMirrorsRequest) -> Result<Option<RoleChange>> {
    let accept_damage = r.accept_damage;
    Ok(Some(match r.action() {
        MirrorAction::Unspecified => {
            return Err(CallError::Argument { what: "action", wanted: "a known one" });
        }
        MirrorAction::Sync => return Ok(None),
        MirrorAction::Verify if r.since_unix_ms != 0 => return Ok(None),
        MirrorAction::Verify => RoleChange::Verify,
        MirrorAction::Promote => RoleChange::Promote { accept_damage },
        MirrorAction::Demote => RoleChange::Demote { takes: r.force },
        MirrorAction::Stop => RoleChange::Stop { accept_damage },
        MirrorAction::Resync => RoleChange::Resync {
            name: format!("diverged-{}", date(clock::unix_ms())),
            is_full: r.force,
        },
        MirrorAction::Rehearse => {
            let name = if r.name.is_empty() { "rehearsal" } else { &r.name };
            RoleChange::Rehearse { name: names::name("name", name)?, accept_damage }
        }
    }))
}

impl MirrorChanges {
    pub(crate) async fn change_mirrors(
        self: &Arc<Self>,
        id: RequestId,
        r: mds::ChangeMirrorsRequest,
    ) -> Result<mds::ChangeMirrorsReply> {
        let this = self.clone();
        detached(async move {
            let mut replies = this.replies.lock().await;
            if let Some((_, reply)) = replies.iter().find(|(known, _)| id.is_some() && *known == id)
            {
                return Ok(reply.clone());
            }
            let reply = this.change(id, r).await?;
            replies.push_front((id, reply.clone()));
            replies.truncate(REPLIES_KEPT);
            Ok(reply)
        })
        .await
    }

    async fn change(
        &self,
        id: RequestId,
        mut request: mds::ChangeMirrorsRequest,
    ) -> Result<mds::ChangeMirrorsReply> {
        let change = change_of(&request)?;
        self.mirror_views.settle().await?;
        let is_sync = request.action() == MirrorAction::Sync;
        let is_repeated = request.since_unix_ms != 0;
        if !is_repeated {
            request.since_unix_ms = now_ms(&self.mirror_views.clock()?);
        }
        let since_unix_ms = request.since_unix_ms;
        let mut reply = mds::ChangeMirrorsReply { since_unix_ms, ..Default::default() };
        let selection = self.mirror_views.selection(request.selection.clone())?;
        let groups = self.groups(&selection, request.action()).await?;
        if groups.is_empty() && is_sync && self.may_get_first_volumes(since_unix_ms).await? {
            "the first volumes from the other site".clone_into(&mut reply.waits_for);
            return Ok(reply);
        }
        let mut changed = vec![];
        let mut unfit = vec![];
        // If all selected mirrors have ended, none counts as left over. An attacker at the source
        // may have ended them, and the admin then means all of them.
        let have_all_ended = groups.values().flatten().all(|(_, row)| row.has_ended);
        for ((peer, _), rows) in &groups {
            tokio::task::consume_budget().await;
            let facts = self.mirror_views.peer_facts(*peer)?;
            let mut members = vec![];
            for &(volume, ref row) in rows {
                let shown = self.mirror_views.described(&facts, volume, row)?;
                let mut shown = shown.ok_or(MirrorRefusal::Changed)?;
                // A forced action does not ask the peer again, so it must not report a clean
                // handover, which promises that no writes are lost.
                if request.force && shown.state() == MirrorState::HandedOver {
                    shown.set_state(MirrorState::Ok);
                }
                let is_left_over = !have_all_ended && is_left_over(row, rows, &selection);
                let case = Case {
                    row,
                    shown: &shown,
                    peer: &facts,
                    request: &request,
                    is_left_over,
                    is_repeated,
                };
                let mut result = mds::MirrorChange::default();
                match self.mirror_views.with_link(*peer, |link| case.verdict(link))? {
                    Verdict::Change(point) => {
                        members.push(ChangedMirror { volume, role: row.role, point });
                        result.made = self.made(change.as_ref(), volume)?;
                    }
                    Verdict::Skip(why) => why.clone_into(&mut result.skipped),
                    Verdict::Unfit(why) => {
                        result.skipped = why.to_string();
                        unfit.push(why);
                    }
                    Verdict::Wait(what) => reply.waits_for = what,
                }
                reply.changes.push(mds::MirrorChange { mirror: Some(shown), ..result });
            }
            if !members.is_empty() {
                changed.push(ChangedGroup { point: rng::nonzero_u64(), members });
            }
        }
        let needs_all = is_sync || request.action() == MirrorAction::Promote && !request.force;
        if needs_all && reply.waits_for.is_empty() && !changed.is_empty() {
            reply.waits_for = self.newcomer(&groups, &selection, is_sync)?;
        }
        if unfit.len() == reply.changes.len() {
            let nothing = MirrorRefusal::NotMirrored { what: "this".to_owned() };
            return Err(unfit.pop().unwrap_or(nothing).into());
        }
        let names_absent = match request.action() {
            MirrorAction::Promote => request.force || reply.waits_for.is_empty(),
            MirrorAction::Rehearse => true,
            MirrorAction::Sync => reply.waits_for.is_empty(),
            _ => false,
        };
        if names_absent {
            reply.changes.extend(self.absent(&groups, &selection, &request)?);
        }
        if let Some(change) = change.filter(|_| reply.waits_for.is_empty()) {
            reply.changes.extend(self.left_behind(&change, &groups, &selection).await?);
            self.carry_out(id, &change, &changed, request.dry_run).await?;
            if change == RoleChange::Verify && !request.dry_run {
                COMPARISON.clone_into(&mut reply.waits_for);
            }
        }
        Ok(reply)
    }

    /// The selected volumes, with the rest of their groups.
    async fn groups(&self, selection: &Selection, action: MirrorAction) -> Result<Groups> {
        let selected = self.mirror_views.all(selection).await?;
        if let Some(id) =
            selection.volumes.iter().find(|id| !selected.iter().any(|it| it.0 == **id))
        {
            let what = self.core.read(|tx| mirrors::path_of(tx, *id))?;
            return Err(MirrorRefusal::NotMirrored { what }.into());
        }
        let mut groups = Groups::new();
        for (id, row) in selected {
            groups.entry((row.peer, row.group)).or_default().push((id, row));
        }
        for ((peer, group), rows) in groups.iter_mut().filter(|_| action != MirrorAction::Stop) {
            let mut members = self.core.read(|tx| mirrors::members(tx, *peer, *group))?;
            // A volume whose mirror has ended, as when the source has deleted it, is included only
            // with the volumes that share its last sync.
            members.retain(|(id, member)| {
                rows.iter().any(|(selected, row)| {
                    selected == id
                        || row.current() == member.current()
                        || !row.has_ended && !member.has_ended
                })
            });
            *rows = members;
        }
        Ok(groups)
    }

    /// Describes a volume that the action must wait for, because it belongs to the selection at the
    /// source but has not arrived here. Returns "" if there is none. Its path is not known here, so
    /// a selection that is not by name waits for all volumes that are on their way.
    fn newcomer(&self, groups: &Groups, selection: &Selection, is_sync: bool) -> Result<String> {
        let mut disks: BTreeMap<PeerId, Vec<_>> = BTreeMap::new();
        for (_, row) in groups.values().flatten().filter(|(_, row)| row.is_secondary()) {
            disks.entry(row.peer).or_default().push(row.disk);
        }
        for (peer, mut selected) in disks {
            selected.sort_unstable();
            let is_selected = |disk: &_| selected.binary_search(disk).is_ok();
            let catalog = self.mirror_views.with_link(peer, |link| link.catalog.clone());
            let Some(catalog) = catalog else { continue };
            for (group, members) in &catalog.offered {
                let is_own = members.iter().any(is_selected);
                for disk in members.iter().filter(|disk| !is_selected(disk)) {
                    let is_on_its_way = !selection.is_by_name()
                        && (is_sync || catalog.entries[disk].role() == mds::MirrorRole::Demoted)
                        && self.core.read(|tx| mirrors::by_disk(tx, peer, *disk))?.is_none();
                    if is_own || is_on_its_way {
                        let failure = self.mirror_views.with_link(peer, |link| {
                            Some(format!(" ({})", link.groups.get(group)?.failure.as_ref()?.0))
                        });
                        return Ok(format!("a sync of disk {disk}{}", failure.unwrap_or_default()));
                    }
                }
            }
        }
        Ok(String::new())
    }

    /// The volumes of the peers' last catalogs that have no live copy here.
    ///
    /// A catalog has no paths, so a volume whose first copy has not begun is known to be selected
    /// only through its group or as part of a whole site. A forced promotion by folder or policy
    /// names it anyway, because a failover must not leave a volume behind unnoticed. A planned
    /// promotion names only the volumes in the trash, because it has waited for the first copies of
    /// the demoted volumes; see [`Self::newcomer`].
    fn absent(
        &self,
        groups: &Groups,
        selection: &Selection,
        request: &mds::ChangeMirrorsRequest,
    ) -> Result<Vec<mds::MirrorChange>> {
        let mut peers = Vec::from_iter(groups.keys().map(|(peer, _)| *peer));
        peers.dedup();
        let is_promotion = request.action() == MirrorAction::Promote;
        let is_planned = is_promotion && !request.force;
        let names_doubtful = is_promotion && !selection.is_by_name();
        let mut absent = vec![];
        for peer in peers {
            let name = self.mirror_views.peer_facts(peer)?.name;
            let catalog = self.mirror_views.with_link(peer, |link| link.catalog.clone());
            let offered = catalog.iter().flat_map(|catalog| &catalog.offered);
            for (group, disk) in
                offered.flat_map(|(group, disks)| disks.iter().map(move |disk| (*group, disk)))
            {
                let is_meant = selection.is_whole() || groups.contains_key(&(peer, group));
                if !is_meant && selection.is_by_name() {
                    continue;
                }
                let skipped = self.core.read(|tx| {
                    let Some((id, row)) = mirrors::by_disk(tx, peer, *disk)? else {
                        return Ok(if is_planned {
                            None
                        } else if is_meant {
                            Some("its first copy has not begun")
                        } else {
                            names_doubtful.then_some(
                                "its first copy has not begun, so it is unknown whether it is one \
                                 of the selected volumes",
                            )
                        });
                    };
                    // The name of a deleted volume is its last path.
                    let volume: VolumeRow = tx.expect(&id)?;
                    let is_missed = volume.is_deleted()
                        && (is_meant || selection.covers(&volume.name, &row.terms.policy));
                    Ok(is_missed.then_some("it is in the trash here; see: ogee trash ls"))
                })?;
                let Some(skipped) = skipped.map(str::to_owned) else { continue };
                let mirror = Some(mds::Mirror {
                    path: format!("disk:{disk}"),
                    disk: disk.to_string(),
                    peer: name.clone(),
                    role: mds::MirrorRole::Secondary.into(),
                    state: MirrorState::FirstCopy.into(),
                    ..Default::default()
                });
                absent.push(mds::MirrorChange { mirror, skipped, made: String::new() });
            }
        }
        Ok(absent)
    }

    /// The volumes that do not take part in a failover, because they have no mirror. A demotion
    /// names them from this site's rows, and a promotion from the peer's last catalog.
    async fn left_behind(
        &self,
        change: &RoleChange,
        groups: &Groups,
        selection: &Selection,
    ) -> Result<Vec<mds::MirrorChange>> {
        let mut left = vec![];
        match change {
            RoleChange::Demote { .. } => {
                for volume in self.mirror_views.find_unmirrored(&selection.folders).await? {
                    if volume.group.is_some_and(|group| groups.contains_key(&group))
                        || selection.folders.iter().any(|folder| is_below(&volume.path, folder))
                    {
                        left.push((volume.path, "it is not mirrored, and stays here".to_owned()));
                    }
                }
            }
            RoleChange::Promote { .. } => {
                for ((peer, _), rows) in groups {
                    let Some((_, row)) = rows.iter().find(|(_, row)| row.is_secondary()) else {
                        continue;
                    };
                    let name = self.mirror_views.peer_facts(*peer)?.name;
                    let why = format!("this disk of a VM is not mirrored, and stays at {name}");
                    self.mirror_views.with_link(*peer, |link| {
                        left.extend(link.left_behind(row).map(|path| (path.clone(), why.clone())));
                    });
                }
            }
            _ => {}
        }
        let change = |(path, skipped)| mds::MirrorChange {
            mirror: Some(mds::Mirror { path, ..Default::default() }),
            skipped,
            made: String::new(),
        };
        // The reply must fit into one message.
        Ok(left.into_iter().take(SENT_MAX as usize).map(change).collect())
    }

    /// Whether some peer has no mirror here yet but may be offering volumes, so that their first
    /// sync is still to come.
    async fn may_get_first_volumes(&self, since_unix_ms: u64) -> Result<bool> {
        for (peer, _) in self.core.rows::<PeerRow>()? {
            let facts = self.mirror_views.peer_facts(peer)?;
            let has_none = self.mirror_views.all(&Selection::of_peer(peer)).await?.is_empty();
            if !has_none || facts.is_paused || facts.obstacle.is_some() {
                continue;
            }
            let (fetched, failure) = self.mirror_views.with_link(peer, |link| {
                (link.fetched.clone(), link.groups.values().find_map(|it| it.failure.clone()))
            });
            match (fetched.filter(|(asked, _)| *asked > since_unix_ms), failure) {
                (Some((_, Ok(catalog))), _) if catalog.offered.is_empty() => {}
                (Some(_), Some((why, _))) => {
                    return Err(MirrorRefusal::blocked(&facts.name, why).into());
                }
                _ => return Ok(true),
            }
        }
        Ok(false)
    }

    fn made(&self, change: Option<&RoleChange>, id: VolumeId) -> Result<String> {
        match change {
            Some(RoleChange::Resync { name, .. }) => Ok(name.clone()),
            Some(RoleChange::Rehearse { name, .. }) => {
                self.core.read(|tx| rehearsal_path(tx, id, name))
            }
            _ => Ok(String::new()),
        }
    }

    async fn carry_out(
        &self,
        id: RequestId,
        change: &RoleChange,
        groups: &[ChangedGroup],
        is_dry_run: bool,
    ) -> Result<()> {
        let mut commands: Vec<(RequestId, Command)> = vec![];
        for groups in groups.chunks(GROUPS_PER_COMMAND) {
            // Derive each command's request id from its first volume, so that a retry at another
            // leader recognises the commands that were already applied.
            let first = u128::from(groups[0].members[0].volume.0);
            let request = id.map(|id| (u128::from_be_bytes(id) ^ (first << 64)).to_be_bytes());
            let groups = groups.to_vec();
            let command = command(MirrorCommand::Change { change: change.clone(), groups });
            let trial = Envelope { now_unix_ms: clock::unix_ms(), request, caller: None, command };
            self.core.read(|tx| Ok(apply(&mut tx.before(), &trial)??))?;
            commands.push((request, trial.command));
            tokio::task::yield_now().await;
        }
        if is_dry_run {
            return Ok(());
        }
        for (request, command) in commands {
            self.core.propose_once(request, command).await?;
        }
        let mut members = groups.iter().flat_map(|group| &group.members);
        members.try_for_each(|member| self.secondaries.dismiss(member.volume))
    }
}
