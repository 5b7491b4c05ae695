//! The operator's commands and their expected results.

use super::borders::{POOLS, TENANTS, tenant_of};
use super::client::Client;
use super::model::{Content, Model, NOISE, PAGE, page_bytes};
use super::{InjectedBug, Operator, connect};
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_proto::mds::StatVolumeRequest;
use ogee_test_support::wait;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::Value;

/// Above this many volumes, the operator only deletes.
const VOLUMES_MAX: usize = 5;
const SNAPSHOTS_MAX: usize = 3;
const NAMES: [&str; 9] = ["a", "b", "shop/a", "shop/b", "web/a", "web/b", "web/db/a", "vm1", "vm2"];
/// Replies are rarely lost. So for every so many commands, the operator acts as if one was.
const LOSE_REPLY_EVERY: u32 = 60;
const MIB: u64 = 1 << 20;

/// The expected result of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpectedResult {
    Done,
    Refused,
}

pub(super) fn expected(done: bool) -> ExpectedResult {
    if done { ExpectedResult::Done } else { ExpectedResult::Refused }
}

/// The option that runs a command as the operator of the path's tenant, if it has one.
pub(super) fn as_owner(path: &str) -> String {
    tenant_of(path).map(|tenant| format!(" --tls-dir {tenant}")).unwrap_or_default()
}

pub(super) fn words(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

impl Operator {
    /// One random command.
    pub(super) async fn step(&mut self) -> Result<()> {
        if self.model.volumes.len() > VOLUMES_MAX {
            return if self.rng.random_bool(0.5) {
                self.remove().await
            } else {
                self.remove_snapshot().await
            };
        }
        match self.rng.random_range(0..131) {
            _ if self.model.volumes.is_empty() => self.create().await,
            0..=5 => self.create().await,
            _ if self.model.outliving().len() > 2 * SNAPSHOTS_MAX => self.use_outliving().await,
            6..=20 => self.change().await,
            21..=24 => self.refused_takeover().await,
            25..=27 => self.use_outliving().await,
            28..=29 => self.label().await,
            30..=31 => self.rollback_two().await,
            32..=44 => self.snapshot().await,
            45..=50 => self.remove_snapshot().await,
            51..=56 => self.clone_volume().await,
            57..=65 => self.rollback().await,
            66..=69 => self.flatten().await,
            70..=73 => self.rename().await,
            74..=78 => self.remove().await,
            79..=84 => self.attach().await,
            85..=86 => self.detach().await,
            87..=89 => self.resize().await,
            90..=91 => self.set_limits().await,
            92..=93 | 106..=107 => self.back_up().await,
            94..=97 => self.undo().await,
            98..=103 => self.intrude().await,
            104..=105 => self.exceed_quota().await,
            108 => self.remove_backup().await,
            109 => self.find_backups_by_name(),
            116..=120 => self.move_volume().await,
            121..=122 => self.visit_second_site().await,
            123..=130 => self.export().await,
            _ => self.restore().await,
        }
    }

    /// One command whose result does not depend on whether a move has just ended.
    pub(super) async fn step_in_any_pool(&mut self) -> Result<()> {
        match self.rng.random_range(0..15) {
            0..=2 => self.change().await,
            3..=5 => self.snapshot().await,
            6..=7 => self.rollback().await,
            8 => self.remove_snapshot().await,
            9 => self.resize().await,
            10 => self.rename().await,
            11 => self.flatten().await,
            12 => self.attach().await,
            13 => self.export().await,
            _ => self.back_up().await,
        }
    }

    pub(super) fn name(&mut self) -> String {
        NAMES.choose(&mut self.rng).copied().unwrap_or("a").to_owned()
    }

    pub(super) fn pool(&mut self) -> &'static str {
        POOLS[usize::from(self.rng.random_bool(0.3))]
    }

    /// A tenant's operator tries a command on a volume that is not the tenant's.
    async fn intrude(&mut self) -> Result<()> {
        let path = self.volume();
        let name = self.snapshot_of(&path);
        let tenant = TENANTS[usize::from(tenant_of(&path) == Some(TENANTS[0]))];
        let volume = self.by_id_or_name(&path).await?;
        let attempts = [
            format!("volume rm {volume} --force"),
            format!("volume rename {volume} {tenant}/stolen"),
            format!("volume clone {volume} {tenant}/stolen"),
            format!("snapshot create {volume}@stolen"),
            format!("snapshot rm {volume}@{name}"),
            format!("snapshot rollback {volume}@{name} --steal"),
            format!("volume move {volume} --pool scratch --no-wait"),
            format!("volume verify --sha256 {volume}"),
            format!("nvme create {volume} --nqn nqn.intruder --shared --exist-ok"),
            format!("nvme rm {volume} --force"),
            format!("nvme connect-command {volume}"),
        ];
        let attempt = attempts.choose(&mut self.rng).context("a command")?;
        let text = format!("{attempt} --tls-dir {tenant}");
        self.command("intrusion", &text, ExpectedResult::Refused, |_| ()).await?;
        self.check_view_of(tenant)
    }

    /// A tenant at its quota gets no volume in any pool, and the others do not notice.
    async fn exceed_quota(&mut self) -> Result<()> {
        let tenant = TENANTS[self.rng.random_range(0..TENANTS.len())];
        self.set_quota(tenant, "0")?;
        let text = format!("volume create {tenant}/more --size 2M --pool {}", self.pool());
        self.command("over quota", &text, ExpectedResult::Refused, |_| ()).await?;
        let path = self.name();
        if tenant_of(&path) != Some(tenant) {
            self.create_at(&path).await?;
        }
        self.set_quota(tenant, "none")
    }

    fn set_quota(&mut self, tenant: &str, volumes: &str) -> Result<()> {
        let arguments = words(&format!("tenant set {tenant} --volumes {volumes} --json"));
        let done = wait::for_value("an answer", || Ok(self.ogee(&arguments)?.0))?;
        ensure!(done, "the quota of {tenant} was refused");
        Ok(())
    }

    /// Picks a volume name, usually one that exists.
    pub(super) fn volume(&mut self) -> String {
        if let Some(number) = self.moving.filter(|_| self.rng.random_bool(0.8)) {
            return self.model.volumes[&number].path.clone();
        }
        let paths: Vec<String> =
            self.model.volumes.values().map(|disk| disk.path.clone()).collect();
        match paths.choose(&mut self.rng) {
            Some(path) if self.rng.random_range(0..20) != 0 => path.clone(),
            _ => self.name(),
        }
    }

    pub(super) fn snapshot_of(&mut self, path: &str) -> String {
        let names = self.model.named(path).map(|number| {
            self.model.volumes[&number].snapshots.keys().cloned().collect::<Vec<_>>()
        });
        match names.unwrap_or_default().choose(&mut self.rng) {
            Some(name) if self.rng.random_range(0..20) != 0 => name.clone(),
            _ => format!("s{}", self.rng.random_range(0..9)),
        }
    }

    pub(super) fn content(&self, path: &str, snapshot: &str) -> Option<Content> {
        self.model
            .named(path)
            .and_then(|number| self.model.volumes[&number].snapshots.get(snapshot).cloned())
    }

    /// Runs a command. If it succeeds, applies `effect` to the model and returns the output.
    pub(super) async fn command(
        &mut self,
        kind: &'static str,
        text: &str,
        expected: ExpectedResult,
        effect: impl Fn(&mut Model),
    ) -> Result<Option<Value>> {
        let mut arguments = words(text);
        arguments.push("--json".to_owned());
        let (done, answer) = self.ogee(&arguments)?;
        let answered: u32 = self.report.commands.values().map(|count| count.0 + count.1).sum();
        let loses_reply = (answered + 1).is_multiple_of(LOSE_REPLY_EVERY);
        let count = self.report.commands.entry(kind).or_default();
        let done = match done {
            Some(done) => {
                if done {
                    count.0 += 1
                } else {
                    count.1 += 1
                }
                let is_right = done == (expected == ExpectedResult::Done);
                ensure!(
                    is_right,
                    "{text}: should be {expected:?}; there were {:?}",
                    self.model.outline(&self.clients)
                );
                if loses_reply {
                    let found = self.took_effect(expected, &effect).await?;
                    ensure!(found == done, "{text}: done is {done}, but it seems to be {found}");
                }
                done
            }
            None => self.took_effect(expected, &effect).await?,
        };
        if done {
            effect(&mut self.model);
        }
        Ok(done.then_some(answer))
    }

    /// Finds out what became of a command whose reply was lost.
    async fn took_effect(
        &mut self,
        expected: ExpectedResult,
        effect: &impl Fn(&mut Model),
    ) -> Result<bool> {
        self.settle().await?;
        let mut after = self.model.clone();
        effect(&mut after);
        Ok(expected != ExpectedResult::Refused
            && after.compare(&self.sdk, &std::collections::BTreeMap::new()).await.is_ok())
    }

    async fn create(&mut self) -> Result<()> {
        let path = self.name();
        self.create_at(&path).await
    }

    async fn create_at(&mut self, path: &str) -> Result<()> {
        let mib = self.rng.random_range(2..=18);
        let data_key = (mib % 3 == 0).then_some(self.history.len());
        let encrypt = if data_key.is_some() { " --encrypt main" } else { "" };
        let now =
            Content { pool: self.pool(), data_key, size_bytes: mib * MIB, ..Content::default() };
        let is_free = self.model.named(path).is_none();
        let effect = |model: &mut Model| model.add(path, now.clone());
        self.command(
            "volume create",
            &format!(
                "volume create {path} --size {mib}M{encrypt} --pool {}{}",
                now.pool,
                as_owner(path)
            ),
            expected(is_free),
            effect,
        )
        .await
        .map(drop)
    }

    async fn change(&mut self) -> Result<()> {
        let path = self.volume();
        self.change_at(&path).await
    }

    /// Writes and zeroes pages at the start, around a chunk boundary, and at the end.
    pub(super) async fn change_at(&mut self, path: &str) -> Result<()> {
        let Some(number) = self.model.named(path) else { return Ok(()) };
        let temporary = match self.clients.get(&number) {
            Some(_) => None,
            None => Some(
                Client::attach(connect(&self.cluster, "a guest")?, path, false)
                    .await
                    .with_context(|| format!("attach {path}"))?,
            ),
        };
        let device = temporary
            .as_ref()
            .or_else(|| self.clients.get(&number))
            .context("a client")?
            .device
            .clone();
        let end = u32::try_from(device.info().size_bytes / PAGE)?;
        for _ in 0..self.rng.random_range(1..8) {
            let (from, room) = *[(0, 128), (4096 - 32, 64), (end - 32, 32)]
                .choose(&mut self.rng)
                .context("a place")?;
            let from = from + self.rng.random_range(0..room - 8);
            let count = self.rng.random_range(1..=8);
            let value = if self.rng.random_range(0..4) == 0 {
                0
            } else {
                self.rng.random_range(1 << 16..u32::MAX)
            };
            if from + count > end || (from..from + count).contains(&NOISE) {
                continue;
            }
            let offset = u64::from(from) * PAGE;
            let len = u64::from(count) * PAGE;
            let done = match value {
                0 if self.rng.random_bool(0.5) => device.discard(offset, len).await,
                0 => device.write_zeroes(offset, len).await,
                _ => {
                    device
                        .write(offset, page_bytes(value).repeat(usize::try_from(count)?).into())
                        .await
                }
            };
            done.with_context(|| format!("write to {path}"))?;
            let disk = self.model.volumes.get_mut(&number).context("a volume")?;
            disk.now.pages.extend((from..from + count).map(|page| (page, value)));
        }
        self.history.push(format!("a guest writes to {path}"));
        match temporary {
            Some(client) => client.detach().await,
            None => Ok(()),
        }
    }

    /// Snapshots one volume, or two at one consistency point.
    async fn snapshot(&mut self) -> Result<()> {
        let first = self.volume();
        let second = self.volume();
        let name = format!("s{}", self.rng.random_range(0..9));
        let paths = if first != second && self.rng.random_range(0..4) == 0 {
            vec![first, second]
        } else {
            vec![first]
        };
        let disk =
            |path: &String| self.model.named(path).map(|number| &self.model.volumes[&number]);
        if paths.iter().filter_map(disk).any(|disk| disk.snapshots.len() >= SNAPSHOTS_MAX) {
            return self.remove_snapshot().await;
        }
        let can = paths
            .iter()
            .all(|path| disk(path).is_some_and(|disk| !disk.snapshots.contains_key(&name)));
        let targets =
            paths.iter().map(|path| format!("{path}@{name}")).collect::<Vec<_>>().join(" ");
        let effect = |model: &mut Model| {
            for number in paths.iter().filter_map(|path| model.named(path)).collect::<Vec<_>>() {
                if let Some(disk) = model.volumes.get_mut(&number) {
                    disk.snapshots.insert(name.clone(), disk.now.clone());
                }
            }
        };
        self.command(
            "snapshot create",
            &format!("snapshot create {targets}"),
            expected(can),
            effect,
        )
        .await
        .map(drop)
    }

    async fn remove_snapshot(&mut self) -> Result<()> {
        let path = self.volume();
        let name = self.snapshot_of(&path);
        let wanted = expected(self.content(&path, &name).is_some());
        let permanently = self.rng.random_bool(0.4);
        let option = if permanently { " --now" } else { "" };
        let effect = |model: &mut Model| {
            let number = model.named(&path).unwrap_or_default();
            let content =
                model.volumes.get_mut(&number).and_then(|disk| disk.snapshots.remove(&name));
            model.deleted_snapshots.extend(
                content.filter(|_| !permanently).map(|content| (number, name.clone(), content)),
            );
        };
        self.command("snapshot rm", &format!("snapshot rm {path}@{name}{option}"), wanted, effect)
            .await
            .map(drop)
    }

    async fn clone_volume(&mut self) -> Result<()> {
        let path = self.volume();
        let new_path = self.name();
        let (source, content) = if self.rng.random_bool(0.3) {
            (
                path.clone(),
                self.model.named(&path).map(|number| self.model.volumes[&number].now.clone()),
            )
        } else {
            let name = self.snapshot_of(&path);
            (format!("{path}@{name}"), self.content(&path, &name))
        };
        let can = content.is_some() && self.model.named(&new_path).is_none();
        let effect = |model: &mut Model| model.add(&new_path, content.clone().unwrap_or_default());
        self.command("clone", &format!("volume clone {source} {new_path}"), expected(can), effect)
            .await
            .map(drop)
    }

    async fn rollback(&mut self) -> Result<()> {
        let path = self.volume();
        let takes = self.rng.random_bool(0.4);
        let name = self.snapshot_of(&path);
        let content = self.content(&path, &name);
        let number = self.model.named(&path);
        let is_attached = number.is_some_and(|number| self.clients.contains_key(&number));
        let can = content.is_some() && (takes || !is_attached);
        let effect = |model: &mut Model| {
            if let (Some(disk), Some(content)) =
                (number.and_then(|number| model.volumes.get_mut(&number)), &content)
            {
                disk.now = content.clone();
            }
        };
        if takes {
            self.take_first(&path).await?;
        }
        let option = if takes { " --steal" } else { "" };
        let done = self
            .command(
                "rollback",
                &format!("snapshot rollback {path}@{name}{option}{}", as_owner(&path)),
                expected(can),
                effect,
            )
            .await?;
        let mut is_done = done.is_some();
        if done == Some(Value::Null)
            && let Some(client) = number.and_then(|number| self.clients.get(&number))
        {
            // The reply was lost, and the pages may be the same before and after.
            let found = self.sdk.mds().stat_volume(StatVolumeRequest { path }).await?;
            is_done = client.was_rolled_back(&found);
        }
        self.taken(is_done, number).await
    }

    /// A command that would take a volume from its client, but is refused. The client must keep it.
    async fn refused_takeover(&mut self) -> Result<()> {
        let Some(number) = self.clients.keys().next() else { return self.attach().await };
        let path = self.model.volumes[number].path.clone();
        self.take_first(&path).await?;
        let text = format!("snapshot rollback {path}@typo --steal");
        self.command("rollback", &text, ExpectedResult::Refused, |_| ()).await.map(drop)
    }

    /// If a command took the volume away, checks that its client notices.
    async fn taken(&mut self, done: bool, number: Option<u64>) -> Result<()> {
        match number.filter(|_| done).and_then(|number| self.clients.remove(&number)) {
            Some(client) => client.lost().await,
            None => Ok(()),
        }
    }

    /// The injected bug: takes the volume before the command is known to succeed.
    async fn take_first(&self, path: &str) -> Result<()> {
        if self.plan.bug == Some(InjectedBug::TakeFirst)
            && let Ok(volume) = Volume::open(
                &self.sdk,
                &VolumeRef::parse(path)?,
                OpenMode::ReadWrite { steal: true },
            )
            .await
        {
            volume.detach().await?;
        }
        Ok(())
    }

    async fn flatten(&mut self) -> Result<()> {
        let path = self.volume();
        let exists = self.model.named(&path).is_some();
        let option = if self.rng.random_bool(0.2) { " --cancel" } else { "" };
        self.command(
            "volume flatten",
            &format!("volume flatten {path}{option}"),
            expected(exists),
            |_| (),
        )
        .await
        .map(drop)
    }

    async fn rename(&mut self) -> Result<()> {
        let path = self.volume();
        let new_path = self.name();
        let stays = tenant_of(&path).is_none_or(|tenant| tenant_of(&new_path) == Some(tenant));
        let can =
            stays && self.model.named(&path).is_some() && self.model.named(&new_path).is_none();
        let effect = |model: &mut Model| {
            if let Some(disk) = model.named(&path).and_then(|number| model.volumes.get_mut(&number))
            {
                disk.path = new_path.clone();
            }
        };
        self.command(
            "volume rename",
            &format!("volume rename {path} {new_path}"),
            expected(can),
            effect,
        )
        .await
        .map(drop)
    }

    async fn remove(&mut self) -> Result<()> {
        let path = self.volume();
        let takes = self.rng.random_bool(0.4);
        let number = self.model.named(&path);
        let is_attached = number.is_some_and(|number| self.clients.contains_key(&number));
        let wanted = expected(number.is_some() && (takes || !is_attached));
        let permanently = self.rng.random_bool(0.4);
        let selector = self.by_id_or_name(&path).await?;
        if takes {
            self.take_first(&path).await?;
        }
        let effect = |model: &mut Model| {
            let disk = number.and_then(|number| Some((number, model.volumes.remove(&number)?)));
            if permanently {
                model.purged.extend(disk.map(|(_, disk)| disk));
            } else {
                model.deleted.extend(disk);
            }
        };
        let option = if takes { " --force" } else { "" };
        let now = if permanently { " --now" } else { "" };
        let done = self
            .command("volume rm", &format!("volume rm {selector}{option}{now}"), wanted, effect)
            .await?;
        self.taken(done.is_some(), number).await
    }

    /// Looks up the volume's id for the model, and returns either that or the path.
    pub(super) async fn by_id_or_name(&mut self, path: &str) -> Result<String> {
        let by_id = self.rng.random_bool(0.5);
        let disk = self.model.named(path).and_then(|number| self.model.volumes.get_mut(&number));
        let Some(disk) = disk else { return Ok(path.to_owned()) };
        disk.id = self.sdk.mds().stat_volume(StatVolumeRequest { path: path.into() }).await?.id;
        Ok(if by_id { format!("id:{}", disk.id) } else { path.to_owned() })
    }

    async fn label(&mut self) -> Result<()> {
        let path = self.volume();
        let value = self.name();
        let number = self.model.named(&path);
        let text = format!("volume label {} note={value}", self.by_id_or_name(&path).await?);
        let effect = |model: &mut Model| {
            if let Some(disk) = number.and_then(|number| model.volumes.get_mut(&number)) {
                disk.labels.insert("note".into(), value.clone());
            }
        };
        self.command("volume label", &text, expected(number.is_some()), effect).await.map(drop)
    }

    /// Makes a larger clone of a snapshot whose volume is deleted, or deletes it too.
    async fn use_outliving(&mut self) -> Result<()> {
        let all = Vec::from_iter(self.model.outliving());
        let Some((snapshot, mut content)) = all.choose(&mut self.rng).cloned() else {
            return Ok(());
        };
        if self.rng.random_bool(0.4) {
            let path = self.name();
            content.size_bytes += self.rng.random_range(0..20) * 512;
            let text = format!("volume clone {snapshot} {path} --size {}B", content.size_bytes);
            let wanted = expected(self.model.named(&path).is_none());
            return self
                .command("clone", &text, wanted, |model| model.add(&path, content.clone()))
                .await
                .map(drop);
        }
        let effect = |model: &mut Model| {
            for disk in model.deleted.iter_mut().map(|(_, disk)| disk).chain(&mut model.purged) {
                disk.snapshots.retain(|name, _| snapshot != format!("id:{}@{name}", disk.id));
            }
        };
        self.command(
            "snapshot rm",
            &format!("snapshot rm {snapshot} --now"),
            ExpectedResult::Done,
            effect,
        )
        .await
        .map(drop)
    }

    /// If one of the two cannot go back, neither does.
    async fn rollback_two(&mut self) -> Result<()> {
        let mut text = "snapshot rollback".to_owned();
        let mut possible = std::collections::BTreeMap::new();
        for _ in 0..2 {
            let path = self.volume();
            let name = self.snapshot_of(&path);
            text += &format!(" {}@{name}", self.by_id_or_name(&path).await?);
            let detached =
                self.model.named(&path).filter(|number| !self.clients.contains_key(number));
            possible.extend(detached.zip(self.content(&path, &name)));
        }
        let effect = |model: &mut Model| {
            for (number, content) in &possible {
                model.volumes.entry(*number).or_default().now = content.clone();
            }
        };
        self.command("rollback", &text, expected(possible.len() == 2), effect).await.map(drop)
    }

    async fn attach(&mut self) -> Result<()> {
        let path = self.volume();
        let steal = self.rng.random_bool(0.3);
        let Some(number) = self.model.named(&path) else { return Ok(()) };
        let is_attached = self.clients.contains_key(&number);
        let attached = Client::attach(connect(&self.cluster, "a guest")?, &path, steal).await;
        self.history.push(format!("attach {path}, steal {steal}: {:?}", attached.as_ref().err()));
        if is_attached && !steal {
            ensure!(attached.is_err(), "{path} has two clients");
            return Ok(());
        }
        let old = self.clients.insert(number, attached.with_context(|| format!("attach {path}"))?);
        match old {
            Some(old) => old.lost().await,
            None => Ok(()),
        }
    }

    async fn detach(&mut self) -> Result<()> {
        let numbers: Vec<u64> = self.clients.keys().copied().collect();
        let Some(client) =
            numbers.choose(&mut self.rng).and_then(|number| self.clients.remove(number))
        else {
            return Ok(());
        };
        self.history.push("a guest ends".to_owned());
        client.detach().await
    }

    async fn resize(&mut self) -> Result<()> {
        let path = self.volume();
        let more = self.rng.random_range(0..4) * MIB + self.rng.random_range(0..3) * 512;
        let number = self.model.named(&path);
        let size_bytes =
            number.map_or(2 * MIB, |number| self.model.volumes[&number].now.size_bytes) + more;
        let effect = |model: &mut Model| {
            if let Some(disk) = number.and_then(|number| model.volumes.get_mut(&number)) {
                disk.now.size_bytes = size_bytes;
            }
        };
        let text = format!("volume resize {path} --size {size_bytes}B{}", as_owner(&path));
        let done = self.command("volume resize", &text, expected(number.is_some()), effect).await?;
        if let Some(client) =
            number.filter(|_| done.is_some()).and_then(|number| self.clients.get(&number))
        {
            client.grows_to(size_bytes).await?;
        }
        Ok(())
    }

    async fn set_limits(&mut self) -> Result<()> {
        let path = self.volume();
        let iops = self.rng.random_range(500..5000);
        let exists = self.model.named(&path).is_some();
        self.command(
            "volume set",
            &format!("volume set {path} --iops {iops}"),
            expected(exists),
            |_| (),
        )
        .await
        .map(drop)
    }

    /// Restores a volume or snapshot from the trash.
    async fn undo(&mut self) -> Result<()> {
        if self.rng.random_bool(0.5) {
            let paths: Vec<String> =
                self.model.deleted.iter().map(|(_, disk)| disk.path.clone()).collect();
            let path = paths.choose(&mut self.rng).cloned().unwrap_or_else(|| "nothing".to_owned());
            let can = paths.contains(&path) && self.model.named(&path).is_none();
            let effect = |model: &mut Model| {
                if let Some(at) = model.deleted.iter().rposition(|(_, disk)| disk.path == path) {
                    let (number, disk) = model.deleted.remove(at);
                    model.volumes.insert(number, disk);
                }
            };
            return self
                .command("trash restore", &format!("trash restore {path}"), expected(can), effect)
                .await
                .map(drop);
        }
        let of = |(number, name, _): &(u64, String, Content)| {
            Some((self.model.volumes.get(number)?.path.clone(), *number, name.clone()))
        };
        let names: Vec<_> = self.model.deleted_snapshots.iter().filter_map(of).collect();
        let Some((path, number, name)) = names.choose(&mut self.rng).cloned() else {
            return Ok(());
        };
        let can = !self.model.volumes[&number].snapshots.contains_key(&name);
        let effect = |model: &mut Model| {
            if let Some(at) =
                model.deleted_snapshots.iter().rposition(|(of, n, _)| (*of, n) == (number, &name))
            {
                let (_, name, content) = model.deleted_snapshots.remove(at);
                model
                    .volumes
                    .entry(number)
                    .and_modify(|disk| drop(disk.snapshots.insert(name, content)));
            }
        };
        self.command(
            "trash restore",
            &format!("trash restore {path}@{name}"),
            expected(can),
            effect,
        )
        .await
        .map(drop)
    }
}
