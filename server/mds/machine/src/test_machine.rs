//! [`TestMachine`]: a state machine in memory, for the tests of all three MDS crates. Its methods
//! panic on an answer that they do not expect. Not a public API.

mod move_worker;

pub use move_worker::MoveWorker;

use super::{MdsMachine, SharedRows, Step};
use crate::access::commands::AccessCommand;
use crate::attach;
use crate::attach::{Applicant, AttachWay};
use crate::chunkservers::identity::{Claim, IdentityCommand};
use crate::command::{Command, Envelope, decode_answer};
use crate::outcome::{CommandOutcome, SnapshotInfo, VolumeInfo};
use crate::placement::pools::PoolCommand;
use crate::placement::topology::Registration;
use crate::policies::commands::PolicyCommand;
use crate::policies::rows::PolicyTimer;
use crate::refusal::CommandRefusal;
use crate::resident::Resident;
use crate::snapshots::clones::RollbackPart;
use crate::snapshots::groups::GroupPart;
use crate::snapshots::rows::Consistency;
use crate::tables::TABLES;
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeRow;
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, LayerId, SegmentIndex, SnapshotGroupId, Term, VolumeId,
};
use ogee_disk::meta::{MemStore, MetaStore};
use ogee_proto::Work;
use ogee_proto::mds::{BackupTask, Keep, MirrorSpec, PolicySpec, VolumeFilter};
use ogee_raft::{ApplyEntry, EntryKind, LogPos};
use std::sync::Arc;

pub const GIB: u64 = 1 << 30;
pub const CLUSTER: [u8; 16] = *b"test cluster 123";

pub fn create_pool(name: &str, copysets: Vec<Vec<ChunkserverId>>) -> Command {
    let name = name.into();
    Command::Pool(PoolCommand::Create { name, replicas: 3, copysets_wanted: 0, copysets })
}

/// A state machine on a store in memory, and the log that it was given.
pub struct TestMachine {
    pub store: Arc<MemStore>,
    pub shared: Arc<SharedRows>,
    pub machine: MdsMachine,
    pub log: Vec<ApplyEntry>,
}

impl TestMachine {
    pub fn empty() -> Self {
        Self::on(MemStore::new(), vec![])
    }

    /// An independent machine with the same rows. This is faster than repeating the commands.
    #[must_use]
    pub fn copy(&self) -> Self {
        let mut copy = Self::on(self.store.copy(), self.log.clone());
        copy.machine.applied = self.machine.applied.clone();
        copy
    }

    fn on(store: MemStore, log: Vec<ApplyEntry>) -> Self {
        let store = Arc::new(store);
        let shared = SharedRows::new(store.clone());
        shared.load_resident().expect("load");
        let machine = MdsMachine::new(shared.clone());
        Self { store, shared, machine, log }
    }

    /// A formed cluster with a pool `p` of `copysets` copysets over three chunkservers in three
    /// zones.
    pub fn with_pool(copysets: u32) -> Self {
        let mut bench = Self::empty();
        bench.run(Command::FormCluster { cluster: CLUSTER }).expect("form");
        bench.run(Command::RaiseLevel { level: ogee_proto::feature_level() }).expect("level");
        for n in 1..=3u8 {
            bench.run(register(registration(n))).expect("register");
        }
        let hosts: Vec<ChunkserverId> = (1..=3).map(ChunkserverId).collect();
        let copysets = vec![hosts; copysets as usize];
        bench.run(create_pool("p", copysets)).expect("pool");
        bench
    }

    pub fn apply(&mut self, envelope: &Envelope) -> Result<CommandOutcome, CommandRefusal> {
        let pos = LogPos { term: Term(1), index: self.log.len() as u64 };
        let entry = ApplyEntry { pos, kind: EntryKind::Command(envelope.encode().into()) };
        self.log.push(entry.clone());
        let reply = self.machine.apply_entry(&entry).expect("the store works");
        decode_answer(&reply).expect("an answer")
    }

    pub fn run(&mut self, command: Command) -> Result<CommandOutcome, CommandRefusal> {
        let now_unix_ms = 1000 + self.log.len() as u64;
        self.apply(&Envelope { now_unix_ms, request: None, command, caller: None })
    }

    pub fn read<T>(&self, read: impl FnOnce(&Tx<'_>) -> Step<T>) -> T {
        self.shared.read(|tx| read(tx)).expect("read rows")
    }

    pub fn create(&mut self, path: &str, size_bytes: u64) -> Result<VolumeInfo, CommandRefusal> {
        let path = path.into();
        let pool = String::new();
        volume(self.run(Command::CreateVolume {
            path,
            size_bytes,
            create_parents: true,
            pool,
            options: Default::default(),
            labels: Default::default(),
        }))
    }

    pub fn delete(&mut self, path: &str) -> Result<CommandOutcome, CommandRefusal> {
        self.run(Command::DeleteVolume { path: path.into(), takes: false })
    }

    pub fn row(&self, path: &str) -> (VolumeId, VolumeRow) {
        self.read(|tx| namespace::volume(tx, path))
    }

    /// A snapshot with the consistency that the volume's state asks for.
    pub fn snapshot(
        &mut self,
        path: &str,
        name: Option<&str>,
        attached: Consistency,
    ) -> Result<SnapshotInfo, CommandRefusal> {
        let (volume, row) = self.row(path);
        let expected = self.read(|tx| attach::expected(tx, &row));
        let consistency = if row.attached.is_some() { attached } else { Consistency::Detached };
        let name = name.map(str::to_owned);
        snapshot(self.run(Command::CreateSnapshot { volume, name, expected, consistency }))
    }

    /// A group snapshot with this consistency for each of the attached clients.
    pub fn group(&mut self, parts: &[(&str, &str, Consistency)]) -> Result<Group, CommandRefusal> {
        let part = |(path, name, attached): &(&str, &str, Consistency)| {
            let (volume, row) = self.row(path);
            let expected = self.read(|tx| attach::expected(tx, &row));
            let consistency =
                if row.attached.is_some() { *attached } else { Consistency::Detached };
            GroupPart { volume, name: (*name).to_owned(), expected, consistency }
        };
        let parts = parts.iter().map(part).collect();
        group(self.run(Command::CreateGroup { parts }))
    }

    pub fn clone_of(
        &mut self,
        info: &SnapshotInfo,
        path: &str,
    ) -> Result<VolumeInfo, CommandRefusal> {
        let snapshot = info.id;
        let new_path = path.into();
        volume(self.run(Command::CloneVolume {
            snapshot,
            new_path,
            create_parents: true,
            size_bytes: None,
            labels: Default::default(),
        }))
    }

    pub fn rollback(&mut self, path: &str, name: &str) -> Result<VolumeInfo, CommandRefusal> {
        let ends = self.row(path).1.attached.map(|a| a.epoch);
        volume(self.run(Command::RollbackVolumes {
            parts: vec![RollbackPart {
                path: path.into(),
                snapshot: name.into(),
                ends,
                keep_ms: None,
            }],
        }))
    }

    /// Attaches, taking over whatever is there.
    pub fn attach(&mut self, path: &str, client: u64) -> AttachEpoch {
        self.try_attach(path, client).expect("attach")
    }

    pub fn try_attach(&mut self, path: &str, client: u64) -> Result<AttachEpoch, CommandRefusal> {
        let takes_over = self.row(path).1.attached.map(|a| a.epoch);
        let attach = open(VolumeSelector::Path(path.into()), client, takes_over);
        match self.run(attach)? {
            CommandOutcome::Attached(grant) => Ok(grant.epoch),
            other => panic!("{other:?}"),
        }
    }

    pub fn allocate(
        &mut self,
        path: &str,
        index: u32,
        copyset: u32,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let (volume, row) = self.row(path);
        let layer = row.layer;
        let epoch = row.epoch;
        self.allocate_as(volume, epoch, layer, index, copyset)
    }

    pub fn allocate_as(
        &mut self,
        volume: VolumeId,
        epoch: AttachEpoch,
        layer: LayerId,
        index: u32,
        copyset: u32,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let index = SegmentIndex(index);
        let copysets = vec![CopysetId(copyset); 64];
        self.run(Command::AllocateSegment { volume, epoch, layer, index, copysets })
    }

    pub fn rows(&self) -> Vec<(u8, Vec<u8>, Vec<u8>)> {
        let mut rows = vec![];
        let keep = &mut |table: u8, key: &[u8], value: &[u8]| {
            rows.push((table, key.to_vec(), value.to_vec()));
            true
        };
        self.store.dump(TABLES, keep).expect("dump");
        // Every test that compares rows also checks what readers find in memory.
        let loaded = Resident::load(&*self.store).expect("load");
        let kept = self.shared.resident.read();
        assert_eq!((&kept.tables, &kept.volumes), (&loaded.tables, &loaded.volumes));
        assert_eq!(kept.nvme, loaded.nvme);
        rows
    }

    pub fn count(&self, table: u8) -> usize {
        self.rows().iter().filter(|(t, _, _)| *t == table).count()
    }
}

/// The command by which the first process of a disk registers.
pub fn register(registration: Registration) -> Command {
    let claim = Claim {
        registration,
        incarnation: 1,
        high_water_mark: 0,
        remembered: 0,
        instead_of: 0,
        new_disk: true,
    };
    Command::Identity(IdentityCommand::Claim(claim))
}

pub fn registration(n: u8) -> Registration {
    Registration {
        uuid: [n; 16],
        id: ChunkserverId(0),
        cluster: None,
        addr: format!("127.0.0.1:{}", 9000 + u16::from(n)),
        pool: "p".into(),
        zone: format!("z{n}"),
        host: "h".into(),
        drive: String::new(),
        capacity_bytes: GIB,
    }
}

pub fn volume(
    answer: Result<CommandOutcome, CommandRefusal>,
) -> Result<VolumeInfo, CommandRefusal> {
    match answer? {
        CommandOutcome::Volume(info) => Ok(*info),
        CommandOutcome::RolledBack(mut all) => Ok(all.remove(0).0),
        other => panic!("{other:?}"),
    }
}

pub type Group = (SnapshotGroupId, Vec<SnapshotInfo>);

pub fn group(answer: Result<CommandOutcome, CommandRefusal>) -> Result<Group, CommandRefusal> {
    match answer? {
        CommandOutcome::Group { group, snapshots } => Ok((group, snapshots)),
        other => panic!("{other:?}"),
    }
}

pub fn snapshot(
    answer: Result<CommandOutcome, CommandRefusal>,
) -> Result<SnapshotInfo, CommandRefusal> {
    match answer? {
        CommandOutcome::Snapshot(info) => Ok(*info),
        other => panic!("{other:?}"),
    }
}

/// The work of backing up one volume.
pub fn backup_of(path: &str) -> Work {
    Work::Backup(BackupTask { volume: path.into(), ..BackupTask::default() })
}

/// A policy that backs up all volumes within its reach each night, two at a time.
pub fn policy(name: &str) -> PolicySpec {
    PolicySpec {
        name: name.into(),
        filter: Some(VolumeFilter::default()),
        cron: "0 2 * * *".into(),
        zone: "UTC".into(),
        keep_backups: Some(Keep { last: 3, ..Keep::default() }),
        repository: "main".into(),
        parallel: 2,
        ..PolicySpec::default()
    }
}

/// A policy that only mirrors these volumes to the peer of this name.
pub fn mirror_policy(name: &str, peer: &str, volumes: &[VolumeId]) -> PolicySpec {
    let mirror = MirrorSpec { peer: peer.into(), interval_seconds: 10, flatten_clones: false };
    PolicySpec {
        name: name.into(),
        volumes: volumes.iter().map(|id| id.0).collect(),
        mirror: Some(mirror),
        ..PolicySpec::default()
    }
}

/// Creates a policy that is due at once.
pub fn create_policy(spec: PolicySpec) -> Command {
    let timer = PolicyTimer { set_unix_ms: 0, due_unix_ms: 1 };
    Command::Policy(PolicyCommand::Create { spec: Box::new(spec), timer })
}

/// A client without an owner.
pub fn tool(client: u64) -> Applicant {
    Applicant {
        data_key: 0,
        migrations: 0,
        client,
        description: format!("client {client}"),
        holder: client,
        owner: None,
    }
}

/// Opens a volume for a [`tool`], in the place of the attach `ends`.
pub fn open(volume: VolumeSelector, client: u64, ends: Option<AttachEpoch>) -> Command {
    let way = AttachWay::Open { ends, cancels: None, boot: None };
    Command::AttachVolume { volume, applicant: tool(client), way }
}

/// Makes a tenant with a quota of bytes, volumes and snapshots.
pub fn set_tenant(name: &str, [bytes, volumes, snapshots]: [Option<u64>; 3]) -> AccessCommand {
    let quota = ogee_proto::mds::Quota { bytes, volumes, snapshots, ..Default::default() };
    AccessCommand::SetTenant { name: name.into(), quota: Box::new(quota) }
}
