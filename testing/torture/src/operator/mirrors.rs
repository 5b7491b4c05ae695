//! A second site, which pulls all volumes every 10 s while the other commands run.
//!
//! Invariants: after a sync it has every volume's name, tenant, labels and pages. A sync keeps its
//! content, whatever the source does later. A volume that fails over and back has the writes of the
//! second site, and keeps its id and its snapshots. Neither site's worker has a key.

use super::Operator;
use super::borders::{TENANTS, tenant_of};
use super::model::{Content, Disk, PAGE, page_bytes, read_only};
use super::steps::{as_owner, expected};
use anyhow::{Context, Result, ensure};
use ogee_client::{Cluster as Sdk, ClusterConfig};
use ogee_sdk::{Access, Client, MirrorSelection, MirrorState};
use ogee_test_support::wait::WATCHDOG;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::Process;
use ogee_testkit::sites;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::Value;

/// Begins the name of a sync's snapshot. Their number depends on time, so the model has none.
pub(super) const SYNC_PREFIX: &str = "mirror-";
/// What follows a sync. They take turns.
const EXERCISES: [&str; 3] = ["forced failover", "failover", "rehearsal"];
const NO_KEYS: [(&str, &str); 1] = [("OGEE_KEY_DIR", "/nonexistent")];

/// A sync that the second site must still have.
struct OldSync {
    /// The id of the volume at the first site.
    source: u64,
    snapshot: String,
    content: Content,
}

pub(super) struct SecondSite {
    /// At the first site. It also takes moves.
    source_worker: Option<Process>,
    worker: Process,
    sdk: Sdk,
    cluster: Cluster,
    syncs: Vec<OldSync>,
    visits: usize,
}

impl SecondSite {
    pub(super) fn shut_down(self) -> Result<()> {
        drop((self.source_worker, self.worker));
        self.cluster.shut_down()
    }

    fn client(&self) -> Client {
        Client::from_engine(self.sdk.clone())
    }
}

impl Operator {
    async fn start_second_site(&mut self) -> Result<SecondSite> {
        let mut cluster = Cluster::start(&format!("operator-{}-west", self.plan.seed), 1, 1)?;
        // Its syncs meet the first site's faults.
        cluster.logs().begin_faults()?;
        let source_worker = Some(sites::start_worker(&mut self.cluster, &NO_KEYS)?);
        let worker = sites::start_worker(&mut cluster, &NO_KEYS)?;
        for tenant in TENANTS {
            cluster.ok(&["tenant", "create", tenant])?;
        }
        sites::pair(&self.cluster, &cluster)?;
        sites::ogee(&cluster, "peer set east --keep last=1000,hourly=0,daily=0")?;
        sites::ogee(&self.cluster, "policy create all --mirror-to west --all --mirror-every 10s")?;
        let config = ClusterConfig { keys: self.sdk.keys().clone(), ..cluster.client_config()? };
        let sdk = Sdk::connect(config).await?;
        Ok(SecondSite { source_worker, worker, sdk, cluster, syncs: vec![], visits: 0 })
    }

    /// Kills the worker that serves the second site, if there is one, and starts it again.
    pub(super) fn restart_source_worker(&mut self) -> Result<()> {
        if let Some(site) = &mut self.second_site {
            site.source_worker = None;
            site.source_worker = Some(sites::start_worker(&mut self.cluster, &NO_KEYS)?);
        }
        Ok(())
    }

    /// Runs `ogee mirror` at the second site, or else at the first.
    fn mirror_at(&mut self, site: Option<&SecondSite>, words: &str) -> Result<Value> {
        let (name, cluster) = site.map_or(("east", &self.cluster), |it| ("west", &it.cluster));
        self.history.push(format!("at {name}: ogee mirror {words}"));
        sites::mirror(cluster, &format!("{words} --timeout {}", WATCHDOG.as_secs() - 10))
    }

    /// A short run may have missed an exercise.
    pub(super) async fn complete_mirror_exercises(&mut self) -> Result<()> {
        let visits = self.second_site.as_ref().map_or(0, |site| site.visits);
        for _ in visits..EXERCISES.len() {
            self.visit_second_site().await?;
            self.compare().await?;
        }
        Ok(())
    }

    /// Syncs, compares everything, and does the next exercise with one volume.
    pub(super) async fn visit_second_site(&mut self) -> Result<()> {
        let numbers = Vec::from_iter(self.model.volumes.keys().copied());
        let Some(&number) = numbers.choose(&mut self.rng) else { return Ok(()) };
        let mut site = match self.second_site.take() {
            Some(site) => site,
            None => self.start_second_site().await?,
        };
        self.mirror_at(None, "sync")?;
        self.compare_secondaries(&mut site).await?;
        self.forget_purged(&mut site).await?;
        let exercise = EXERCISES[site.visits % EXERCISES.len()];
        match exercise {
            "rehearsal" => self.rehearse(&site, number).await?,
            _ => self.fail_over_and_back(&site, number, exercise != "failover").await?,
        }
        self.report.commands.entry(exercise).or_default().0 += 1;
        site.visits += 1;
        self.second_site = Some(site);
        Ok(())
    }

    async fn compare_secondaries(&mut self, site: &mut SecondSite) -> Result<()> {
        for old in site.syncs.iter().rev().take(10) {
            self.report.pages += read_only(&site.sdk, &old.snapshot, &old.content).await?;
        }
        let [east, west] = [Client::from_engine(self.sdk.clone()), site.client()];
        for Disk { path, labels, now, .. } in self.model.volumes.values() {
            let source = east.volume(path).await?;
            let secondary = west.volume(path).await.context("at west")?;
            let mirror = west.mirrors(&MirrorSelection::new().paths([&secondary])).await?;
            let mirror = mirror.first().context("a mirror")?;
            let is_right = mirror.disk_id == source.disk_id
                && secondary.labels == *labels
                && secondary.limits == source.limits
                && secondary.tenant == tenant_of(path).unwrap_or_default();
            ensure!(is_right, "{source:?} has arrived as {secondary:?}, {mirror:?}");
            self.report.pages += read_only(&site.sdk, path, now).await.context("at west")?;
            let name = mirror.snapshot.as_ref().context("a sync")?;
            let snapshot = format!("id:{}@{name}", secondary.id);
            site.syncs.push(OldSync { source: source.id, snapshot, content: now.clone() });
        }
        Ok(())
    }

    /// Deletes the secondaries of volumes that are gone permanently. Their clones must not notice.
    async fn forget_purged(&mut self, site: &mut SecondSite) -> Result<()> {
        for mirror in site.client().mirrors(&MirrorSelection::new().all(true)).await? {
            let mut purged = self.model.purged.iter().map(|disk| disk.id);
            let source = purged.find(|id| mirror.disk_id.ends_with(&format!("-{id}")));
            if let Some(source) = source.filter(|_| mirror.state == MirrorState::Ended) {
                let volume = format!("id:{}", mirror.volume_id);
                self.mirror_at(Some(site), &format!("stop {volume}"))?;
                if mirror.snapshot.is_some() {
                    site.cluster.ok(&["volume", "rm", &volume, "--with-snapshots", "--now"])?;
                }
                site.syncs.retain(|sync| sync.source != source);
            }
        }
        Ok(())
    }

    /// Checks that a volume of the second site has `content`, and changes a page of both.
    async fn use_at(&mut self, site: &SecondSite, path: &str, content: &mut Content) -> Result<()> {
        self.report.pages += read_only(&site.sdk, path, content).await.context("at west")?;
        let page = self.rng.random_range(0..128);
        let value = self.rng.random_range(1 << 16..u32::MAX);
        let volume = site.client().open(path, Access::Write).await?;
        volume.write_bytes_at(page_bytes(value), u64::from(page) * PAGE).await?;
        content.pages.insert(page, value);
        Ok(volume.close().await?)
    }

    /// The clone and the secondary do not see each other's later writes.
    async fn rehearse(&mut self, site: &SecondSite, number: u64) -> Result<()> {
        let Disk { path, now: mut content, .. } = self.model.volumes[&number].clone();
        let made = self.mirror_at(Some(site), &format!("rehearse {path}"))?;
        let clone = made[0]["made"].as_str().context("a clone")?;
        ensure!(tenant_of(clone) == tenant_of(&path), "{clone} has left its tenant");
        self.use_at(site, clone, &mut content).await?;
        self.change_at(&path).await?;
        self.mirror_at(Some(site), &format!("sync {path}"))?;
        read_only(&site.sdk, clone, &content).await?;
        read_only(&site.sdk, &path, &self.model.volumes[&number].now).await.context("at west")?;
        sites::mirror(&site.cluster, "end-rehearsal").map(drop)
    }

    async fn demote(&mut self, path: &str, number: u64) -> Result<()> {
        if tenant_of(path).is_some() {
            let text = format!("mirror demote {path} --force{}", as_owner(path));
            self.command("intrusion", &text, expected(false), |_| ()).await?;
        }
        self.mirror_at(None, &format!("demote {path} --force"))?;
        match self.clients.remove(&number) {
            Some(client) => client.lost().await,
            None => Ok(()),
        }
    }

    /// After a forced promotion, both sites are written.
    async fn fail_over_and_back(
        &mut self,
        site: &SecondSite,
        number: u64,
        is_forced: bool,
    ) -> Result<()> {
        let Disk { path, now: mut content, .. } = self.model.volumes[&number].clone();
        if is_forced {
            self.mirror_at(Some(site), &format!("promote {path} --force"))?;
        }
        self.change_at(&path).await?;
        self.demote(&path, number).await?;
        let last = self.model.volumes[&number].now.clone();
        if is_forced {
            let kept = self.mirror_at(None, &format!("resync {path}"))?;
            let snapshots = &mut self.model.volumes.entry(number).or_default().snapshots;
            match kept[0]["made"].as_str() {
                Some(name) => snapshots.extend([(name.to_owned(), last)]),
                // It has become a secondary by itself, which is right only if it had not changed.
                None => self.report.pages += read_only(&site.sdk, &path, &last).await?,
            }
        } else {
            self.mirror_at(Some(site), &format!("promote {path}"))?;
            content = last;
        }
        self.use_at(site, &path, &mut content).await?;
        self.mirror_at(Some(site), &format!("demote {path}"))?;
        self.mirror_at(None, &format!("promote {path}"))?;
        self.model.volumes.entry(number).or_default().now = content;
        Ok(())
    }
}
