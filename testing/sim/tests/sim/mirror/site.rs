//! What an admin does at one site. Calls are repeated while faults hinder them.

use super::guest::Disks;
use crate::cluster::{Control, address};
use crate::operator::at_last;
use anyhow::{Context, Result, ensure};
use ogee_client::{Cluster, MdsClient, OpenError, OpenMode, Volume};
use ogee_common::clock;
use ogee_common::name::{VolumeRef, id_text};
use ogee_proto::mds::{self as m, MirrorAction};
use std::time::Duration;
use tokio::time::sleep;

/// What each site calls the other.
pub(crate) const PEER: &str = "other";
/// The second disk counts as encrypted. Nobody in this world has its key.
pub(super) const DATA_KEYS: [u64; 2] = [0, 7];
pub(super) const POLL: Duration = Duration::from_millis(200);
/// Whatever an admin waits for must happen within this time.
const TIME_LIMIT: Duration = Duration::from_secs(180);

pub(super) fn request(action: MirrorAction, force: bool) -> m::ChangeMirrorsRequest {
    let selection = Some(m::MirrorSelection { peer: PEER.into(), ..Default::default() });
    m::ChangeMirrorsRequest { action: action.into(), selection, force, ..Default::default() }
}

/// Pairs the two sites, which call each other [`PEER`].
pub(crate) async fn pair(control: &Control, sites: [&MdsClient; 2]) -> Result<()> {
    let [first, second] =
        [0, 1].map(|site| control.site(site).workers.into_iter().map(address).collect());
    let invite = m::InvitePeerRequest { name: PEER.into(), advertised: first };
    let token = at_last(|| sites[0].invite_peer(invite.clone())).await?.token;
    let add = m::AddPeerRequest { name: PEER.into(), token, advertised: second, addresses: vec![] };
    at_last(|| sites[1].add_peer(add.clone())).await?;
    for mds in sites {
        while mds.list_peers().await?.peers[0].state() != m::PeerState::Paired {
            sleep(POLL).await;
        }
    }
    Ok(())
}

pub(super) struct Site {
    cluster: Cluster,
}

impl Site {
    pub(super) fn connect(control: &Control, site: usize) -> Result<Self> {
        Ok(Self { cluster: control.connect(site, "admin")? })
    }

    pub(super) fn mds(&self) -> &MdsClient {
        self.cluster.mds()
    }

    async fn open_one(&self, name: &str, mode: OpenMode, data_key: u64) -> Result<Volume> {
        let name = VolumeRef::parse(name)?;
        loop {
            match Volume::open_stored(&self.cluster, &name, mode, data_key).await {
                Err(OpenError::Attach { source, .. }) if source.kind.passes() => sleep(POLL).await,
                opened => return Ok(opened?),
            }
        }
    }

    pub(super) async fn open(&self, names: &[String; 2], mode: OpenMode) -> Result<Disks> {
        let first = self.open_one(&names[0], mode, DATA_KEYS[0]).await?;
        Ok(Disks([first, self.open_one(&names[1], mode, DATA_KEYS[1]).await?]))
    }

    /// In the order of the disks.
    async fn list(&self) -> Result<Vec<m::Mirror>> {
        let mut all = at_last(|| self.mds().list_mirrors(Default::default())).await?.mirrors;
        all.sort_by(|a, b| a.disk.cmp(&b.disk));
        Ok(all)
    }

    pub(super) async fn mirrors(&self) -> Result<[m::Mirror; 2]> {
        self.list().await?.try_into().ok().context("there are not two mirrors")
    }

    /// This site's ids of the disks, as paths.
    pub(super) async fn ids(&self) -> Result<[String; 2]> {
        Ok(self.mirrors().await?.map(|mirror| id_text(mirror.volume)))
    }

    pub(super) async fn stat(&self, path: &str) -> Result<m::Volume> {
        Ok(at_last(|| self.mds().stat_volume(m::StatVolumeRequest { path: path.into() })).await?)
    }

    /// The snapshot, as `VOLUME@NAME`, in which a resync has kept the content of a volume.
    pub(super) async fn kept_by(&self, resync: &m::MirrorChange, path: &str) -> Result<String> {
        if resync.skipped.is_empty() {
            return Ok(format!("{path}@{}", resync.made));
        }
        // The MDS has restarted before its reply, so the retry has found the work done.
        let request = m::ListSnapshotsRequest { path: path.into() };
        let all = at_last(|| self.mds().list_snapshots(request.clone())).await?.snapshots;
        let kept = all.iter().filter(|it| it.name.starts_with("diverged-")).max_by_key(|it| it.id);
        Ok(format!("{path}@{}", kept.context("the resync has kept no snapshot")?.name))
    }

    pub(super) async fn until(&self, what: &str, is_so: fn(&[m::Mirror]) -> bool) -> Result<()> {
        let began = clock::now();
        loop {
            let all = self.list().await?;
            if is_so(&all) {
                return Ok(());
            }
            ensure!(began.elapsed() < TIME_LIMIT, "waited in vain for {what}: {all:#?}");
            sleep(POLL).await;
        }
    }

    /// Waits until it is done. Returns the changes in the order of the disks.
    pub(super) async fn change(
        &self,
        mut request: m::ChangeMirrorsRequest,
    ) -> Result<[m::MirrorChange; 2]> {
        let began = clock::now();
        loop {
            let reply = at_last(|| self.mds().change_mirrors(request.clone())).await;
            // A planned promotion gives up when one exchange has failed.
            let is_cut = reply.as_ref().is_err_and(|it| it.message.contains("does not answer"));
            if is_cut && began.elapsed() < TIME_LIMIT {
                sleep(POLL).await;
                continue;
            }
            let m::ChangeMirrorsReply { waits_for, since_unix_ms, mut changes } =
                reply.with_context(|| format!("{:?}", request.action()))?;
            if waits_for.is_empty() {
                changes.sort_by_key(|change| change.mirror.as_ref().map(|it| it.disk.clone()));
                return changes.try_into().ok().context("there are not two changes");
            }
            if began.elapsed() > TIME_LIMIT {
                let all = self.list().await?;
                anyhow::bail!("{:?} still waits for {waits_for}: {all:#?}", request.action());
            }
            request.since_unix_ms = since_unix_ms;
            sleep(POLL).await;
        }
    }

    /// Bytes per second that it pulls; 0 is no limit.
    pub(super) async fn limit(&self, bandwidth: u64) -> Result<()> {
        let request = m::SetSecondarySettingsRequest {
            peer: PEER.into(),
            bandwidth: Some(bandwidth),
            ..Default::default()
        };
        Ok(at_last(|| self.mds().set_secondary_settings(request.clone())).await.map(drop)?)
    }
}
