//! The bytes of rows and commands are pinned: `tests/golden/*.txt` hold them as hex, one per line.
//! A difference means that data on disk or in logs would be read wrongly; a new version of the row
//! or command is needed then.

use super::encryption::wrapped;
use crate::access::commands::AccessCommand;
use crate::access::host_groups;
use crate::access::invitations::ShownInvitation;
use crate::access::rows::{
    FormerTenantRow, HostGroupsRow, InvitationRow, InvitersRow, MemberRow, SharedRow, TenantRow,
    TenantUsage, TrashUsage, UsedInvitationRow, VolumeAccessRow, WithdrawalRow,
};
use crate::attach::rows::{AttachRow, MigrationRow};
use crate::attach::{Applicant, AttachWay, ExpectedHead};
use crate::chunkservers::disks::DiskCommand;
use crate::chunkservers::identity::{Claim, IdentityCommand};
use crate::chunkservers::maintenance::MaintenanceCommand;
use crate::chunkservers::rows::{
    ChunkserverRow, ChunkserverUuidRow, DiskRow, IdentityRow, MaintenanceRow, NodeMark,
    NodeMarksRow, ScrubOrderRow,
};
use crate::cluster::events::{
    EventChange, EventRow, OpenProblemsRow, RecordedDeletion, RecordedProblem, Severity,
};
use crate::cluster::nodes::NodeCommand;
use crate::cluster::rows::{
    ClusterRow, LeadRow, LevelRow, MdsNodeRow, MetadataVersion, MetricsRow, OutdatedRow,
    RecoveryRow, VersionRow,
};
use crate::codec::COMMAND_VERSION;
use crate::command::{Command, Envelope, decode_answer, encode_answer};
use crate::key::KeyPart;
use crate::layers::rows::{
    ChildRow, CounterpartRow, DeletedLayersRow, FilledRow, FlattenRow, FormerAncestryRow, Hold,
    LayerRow, ParentRef, SegmentRow, TaskEffect, TaskKind, TaskRow, TaskTodoRow,
};
use crate::mirrors::clock;
use crate::mirrors::commands::MirrorCommand;
use crate::mirrors::rows::Differences;
use crate::mirrors::rows::{
    KeptSyncRow, MirrorGroupRow, MirrorPoint, MirrorPolicyRow, MirrorRole, MirrorRow,
    MirrorSweepRow, MirrorTerms, MirroredDiskRow, OpenSyncRow, PointHealth, Received,
    SecondaryHead, SecondarySettingsRow, SourceTemplate, SourceVolume, SyncAliasRow, SyncHeader,
    TemplateIdRow, TemplateRow,
};
use crate::mirrors::syncs::NewSync;
use crate::mirrors::verification::VerifiedSlice;
use crate::nvme::rows::ExportedRow;
use crate::outcome::{BegunSync, CommandOutcome, Grant, SnapshotInfo, SyncCopy, VolumeInfo};
use crate::placement::failover::{FailoverChange, FailoverStep};
use crate::placement::pools::PoolCommand;
use crate::placement::rows::{
    AcceptedRiskRow, CompressionRow, CopysetRow, FailoverRow, FallbackRow, HostedRow,
    LostChunkserverRow, LostCopysetRow, MoveRow, MoveState, OutReason, OutRow, PoolNameRow,
    PoolRow, RebalanceLimitRow, RebalancePausedRow, ReplicaRow, RetiredRow, SalvageRow, Survivor,
};
use crate::placement::salvage::{DeadCopyset, SalvageCommand};
use crate::policies::commands::PolicyCommand;
use crate::policies::rows::{
    LastTurn, PolicyNameRow, PolicyProgressRow, PolicyRow, PolicyTimer, ProtectionRow, Run,
    RunFailure, RunPageRow, RunTask, SiteTasksRow, Track,
};
use crate::policies::runs::NewRun;
use crate::pool_moves::rows::{MovePinRow, MoveTargetRow, PoolMoveRow, SnapshotCopyRow};
use crate::recovery::RecoveryCommand;
use crate::recovery::rows::StagedRow;
use crate::refusal::CommandRefusal;
use crate::repositories::RepositoryCommand;
use crate::repositories::rows::{RepositoryRow, RepositorySecretsRow};
use crate::row::Row;
use crate::row::{AppliedRow, Counter, CounterRow, RequestOrderRow, RequestRow};
use crate::service_tasks::commands::ServiceTaskCommand;
use crate::service_tasks::rows::{
    EndedServiceTaskRow, Lane, LaneRow, OpenServiceTaskRow, QueuedTaskRow, ServiceTaskKeyRow,
    ServiceTaskRow, ServiceTaskState, TaskTenantRow, TenantTasksRow,
};
use crate::service_tasks::{ServiceTaskHolder, TaskEnd};
use crate::snapshots::clones::RollbackPart;
use crate::snapshots::groups::GroupPart;
use crate::snapshots::rows::{
    Consistency, GroupMember, GroupedRow, LayerSnapshotRow, SnapshotGroupRow, SnapshotNameRow,
    SnapshotRow, SnapshotState, TemporaryRow, UnsettledRow,
};
use crate::tables::TABLES;
use crate::test_machine::backup_of;
use crate::test_machine::registration;
use crate::tx::{decode_row, encode_row};
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::replacement::{Replacement, StagedContent};
use crate::volumes::rows::{
    AdopterRow, BackupRow, DeletedSnapshotRow, DeletedVolumeRow, DeletedWhy, DirectoryRow,
    EntryRow, FormerKey, FormerKeysRow, OriginRow, PurgedVolumeRow, Retention, TrashClockRow,
    TrashTimeRow, VolumeOptionsRow, VolumeRow,
};
use crate::volumes::trash::{TrashCommand, TrashEntry};
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, DirectoryId, LayerId, NvmeExportId, PolicyId, PoolId,
    ReplicaId, SegmentIndex, ServiceTaskId, SnapshotGroupId, VolumeId, VolumeSeq, VolumeSnapshotId,
};
use ogee_common::owner::{Owner, OwnerKind};
use ogee_common::qos::{LimitChanges, LimitKind, RateLimit, VolumeLimits};
use ogee_proto::mds::{
    Keep, LastBackup, PolicySpec, RepositorySecrets, RepositorySpec, VolumeFilter,
};
use proptest::prelude::*;
use std::fmt::{Debug, Write as _};

/// Compares `text` with a file in `tests/golden`, or writes that file if `OGEE_BLESS` is set.
fn assert_golden(name: &str, text: &str) {
    let path = format!("{}/tests/golden/{name}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("OGEE_BLESS").is_some() {
        std::fs::write(&path, text).expect("written");
    }
    let pinned = std::fs::read_to_string(&path).expect("a golden file");
    assert_eq!(text, pinned, "review what OGEE_BLESS=1 writes to {name}");
}

struct Lines(String);

impl Lines {
    fn row<R: Row + PartialEq + Debug>(&mut self, key: &R::Key, row: &R) {
        let key_bytes = key.to_key();
        let value = encode_row(row);
        assert!(R::Key::from_key(&key_bytes).is_some_and(|k| k.to_key() == key_bytes));
        assert_eq!(&decode_row::<R>(&value).expect("a row"), row);
        let number = R::TABLE.number;
        let name = R::TABLE.name;
        writeln!(
            self.0,
            "{number} {} | {} | {}",
            name.replace(' ', "-"),
            hex::encode(&key_bytes),
            hex::encode(&value)
        )
        .expect("text");
    }
}

fn layer_row() -> LayerRow {
    LayerRow {
        volume: VolumeId(2),
        pool: PoolId(1),
        seq: VolumeSeq(300),
        parent: Some(ParentRef { layer: LayerId(4), seq: VolumeSeq(5) }),
        depth: 6,
        head: true,
        snapshots: 7,
        segments: 8,
        inherited: 9,
        unclean: true,
        min_seq: VolumeSeq(10),
        seals: 11,
        confirming: 12,
        dropping: false,
        salvaged_at: VolumeSeq(13),
        lineage: Some(LayerId(3)),
        hold: Some(Hold { token: 5, epoch: AttachEpoch(2), attached: None }),
    }
}

fn applicant() -> Applicant {
    let owner = Owner { kind: OwnerKind::Vm, id: "uuid".into(), name: "web1".into() };
    Applicant {
        client: 77,
        description: "vm".into(),
        holder: 5,
        owner: Some(owner),
        migrations: 3,
        data_key: 9,
    }
}

fn volume_row() -> VolumeRow {
    VolumeRow {
        directory: DirectoryId(1),
        name: "disk0".into(),
        size_bytes: 64 << 30,
        pool: PoolId(1),
        layer: LayerId(9),
        created_unix_ms: 1_700_000_000_000,
        first_layer: LayerId(4),
        labels: [("k".into(), "v".into())].into(),
        snapshots: 2,
        epoch: AttachEpoch(3),
        boot: AttachEpoch(2),
        migrations: 3,
        owner: applicant().owner,
        migration: Some(MigrationRow {
            from: AttachEpoch(3),
            holder: 6,
            client: 78,
            description: "next host".into(),
            host: Some("hv2".into()),
        }),
        attached: Some(AttachRow {
            epoch: AttachEpoch(3),
            client: 77,
            description: "vm host".into(),
            holder: 5,
            owner: applicant().owner,
        }),
    }
}

fn burst() -> RateLimit {
    RateLimit { rate: 1 << 20, burst: 4 << 20, burst_seconds: 30 }
}

fn options_row() -> VolumeOptionsRow {
    let iops = RateLimit { rate: 500, ..RateLimit::NONE };
    let limits =
        VolumeLimits::NONE.with(LimitKind::Iops, iops).with(LimitKind::WriteBytes, burst());
    VolumeOptionsRow { sector_bytes: 4096, limits, key: Some(wrapped(9, 1)) }
}

fn backup_row() -> BackupRow {
    BackupRow {
        repository: "main".into(),
        backup: 300,
        root: [0xAB; 32],
        leaves: [0xCD; 32],
        size_bytes: 1 << 30,
        block_bytes: 256 << 10,
        as_of_unix_ms: Some(300),
    }
}

fn node_marks() -> NodeMarksRow {
    NodeMarksRow([([7; 16], NodeMark { incarnation: 9, high_water_mark: 500 })].into())
}

fn node_row() -> MdsNodeRow {
    MdsNodeRow { addr: "10.0.0.1:7000".into(), instance: [7; 16], removed: true }
}

fn snapshot_row() -> SnapshotRow {
    SnapshotRow {
        volume: VolumeId(2),
        name: "v1".into(),
        layer: LayerId(9),
        seq: VolumeSeq(4),
        size_bytes: 1 << 30,
        segments: 1,
        created_unix_ms: 5,
        state: SnapshotState::Sealing(6),
        consistency: Consistency::Bypassed,
        hidden: false,
        clones: 1,
        rollbacks: 2,
        labels: Default::default(),
    }
}

fn namespace_rows(l: &mut Lines) {
    l.row(&(), &AppliedRow { pos: Some((3, 500)), membership: vec![1, 2] });
    l.row(&(), &ClusterRow { cluster: *b"0123456789abcdef", created_unix_ms: 9 });
    l.row(&(Counter::Replica as u8), &CounterRow { last: 1000 });
    l.row(&(DirectoryId(1), "f".into()), &EntryRow::Directory(DirectoryId(2)));
    l.row(&(DirectoryId(2), "disk0".into()), &EntryRow::Volume(VolumeId(2)));
    l.row(&DirectoryId(2), &DirectoryRow { parent: DirectoryId(1), name: "f".into() });
    l.row(&VolumeId(2), &volume_row());
    l.row(&LayerId(9), &layer_row());
    let copysets = (1..=64).map(CopysetId).collect();
    l.row(
        &(LayerId(9), SegmentIndex(3)),
        &SegmentRow { copysets, seq: VolumeSeq(2), sealing: Some(6) },
    );
    l.row(&VolumeSnapshotId(8), &snapshot_row());
    l.row(&(VolumeId(2), "v1".into()), &SnapshotNameRow(VolumeSnapshotId(8)));
    l.row(&(LayerId(9), VolumeSeq(4)), &LayerSnapshotRow(VolumeSnapshotId(8)));
    l.row(&(LayerId(9), VolumeSeq(4), LayerId(10)), &ChildRow);
    l.row(&VolumeSnapshotId(8), &UnsettledRow);
}

fn other_rows(l: &mut Lines) {
    let task = |kind, effect| TaskRow { layer: LayerId(9), kind, effect, remaining: 3 };
    let after = VolumeSeq(1);
    let seq = VolumeSeq(2);
    let next = VolumeSeq(3);
    l.row(&6, &task(TaskKind::Seal(VolumeSeq(5)), TaskEffect::SnapshotReady(VolumeSnapshotId(8))));
    l.row(&7, &task(TaskKind::Seal(VolumeSeq(5)), TaskEffect::SegmentOpen(SegmentIndex(3))));
    l.row(&8, &task(TaskKind::DropLayer, TaskEffect::LayerGone));
    l.row(&9, &task(TaskKind::DropVersion { after, seq, next }, TaskEffect::None));
    l.row(&10, &task(TaskKind::Flatten { needed: VolumeSeq(4) }, TaskEffect::Flattened));
    l.row(&11, &task(TaskKind::Seal(VolumeSeq(u64::MAX)), TaskEffect::ReadersRefused));
    l.row(&77, &task(TaskKind::MarkFilled, TaskEffect::None));
    l.row(&80, &task(TaskKind::Fence(AttachEpoch(5)), TaskEffect::None));
    l.row(&(CopysetId(1), 6), &TaskTodoRow);
    let chunkserver = ChunkserverRow {
        uuid: *b"fedcba9876543210",
        addr: "10.0.0.1:9000".into(),
        pool: "p".into(),
        zone: "z1".into(),
        host: "h1".into(),
        drive: "d1".into(),
        capacity_bytes: 1 << 40,
        registered_unix_ms: 4,
    };
    l.row(&ChunkserverId(1), &chunkserver);
    l.row(b"fedcba9876543210", &ChunkserverUuidRow(ChunkserverId(1)));
    l.row(
        &PoolId(1),
        &PoolRow { name: "p".into(), replicas: 3, copysets: 24, copysets_wanted: 32 },
    );
    l.row(&"p".into(), &PoolNameRow(PoolId(1)));
    let replica =
        |n| ReplicaRow { replica: ReplicaId(n), chunkserver: ChunkserverId(1), created: n == 1 };
    l.row(
        &CopysetId(1),
        &CopysetRow { pool: PoolId(1), conf_epoch: 1, replicas: vec![replica(1), replica(2)] },
    );
    l.row(&(ChunkserverId(1), CopysetId(1)), &HostedRow);
    l.row(&[7; 16], &RequestRow { reply: encode_answer(&Ok(CommandOutcome::Done)) });
    l.row(&12, &RequestOrderRow([7; 16]));
    let member = |n, consistency, sealing| GroupMember {
        snapshot: VolumeSnapshotId(n),
        consistency,
        epoch: AttachEpoch(3),
        sealing,
    };
    let members =
        vec![member(8, Consistency::Quiesced, None), member(9, Consistency::Bypassed, Some(6))];
    l.row(&SnapshotGroupId(2), &SnapshotGroupRow { members });
    l.row(&VolumeSnapshotId(8), &GroupedRow { group: SnapshotGroupId(2), size: 3 });
    l.row(&VolumeId(300), &PurgedVolumeRow);
    let removed = Some(ReplicaId(2));
    let added = Some(replica(9));
    for (copyset, state) in [(1, MoveState::Adding), (2, MoveState::Cancelling)] {
        l.row(&CopysetId(copyset), &MoveRow { removed, added, state, started_unix_ms: 1000 });
    }
    for (id, reason) in [(1, OutReason::Silent), (2, OutReason::Asked)] {
        l.row(&ChunkserverId(id), &OutRow { reason, since_unix_ms: 1000 });
    }
    l.row(&ChunkserverId(1), &DiskRow::default().after(&disk_report(), false, 1000));
    l.row(&LayerId(9), &FlattenRow { task: 10, total: 24, started_unix_ms: 1000 });
    l.row(&VolumeId(2), &options_row());
    service_task_rows(l);
    l.row(&LayerId(9), &backup_row());
    l.row(&4, &node_row());
    l.row(&ChunkserverId(1), &IdentityRow { incarnation: 77, high_water_mark: 300 });
    version_rows(l);
    l.row(&(), &RebalancePausedRow { since_unix_ms: 1000 });
    l.row(&"h".to_owned(), &MaintenanceRow { until_unix_ms: 1000, is_shutdown: true });
    l.row(&(), &RebalanceLimitRow(1000));
    l.row(&(), &MetricsRow(true));
    l.row(&PoolId(1), &AcceptedRiskRow);
    l.row(&PoolId(1), &CompressionRow { is_on: true, after_seconds: 60, pass: 7 });
    let (target, failed_backups) = super::notify::golden_rows();
    l.row(&"n".to_owned(), &target);
    l.row(&(), &failed_backups);
    l.row(&VolumeId(2), &super::vms::golden_row());
    let (peer, keys) = super::peers::golden_rows();
    l.row(&ogee_common::id::PeerId(300), &peer);
    l.row(&ogee_common::id::PeerId(300), &keys);
    l.row(
        &7,
        &EventRow {
            unix_ms: 1000,
            change: EventChange::Ended(problem()),
            health: Severity::AtRisk,
        },
    );
    l.row(&(), &OpenProblemsRow { last_event: 7, problems: vec![problem()] });
    l.row(&LayerId(9), &DeletedLayersRow { first: LayerId(4) });
    l.row(&VolumeId(2), &TrashTimeRow { hours: 72 });
    l.row(&(), &TrashClockRow(1000));
    let retention = Retention { order: 3, deleted_unix_ms: 1000, since_ms: 7, keep_ms: 2000 };
    l.row(&VolumeId(2), &DeletedVolumeRow { path: "f/a".into(), retention });
    for why in [DeletedWhy::Deleted, DeletedWhy::RolledBack { to: "v0".into() }] {
        l.row(&VolumeSnapshotId(8), &DeletedSnapshotRow { name: "v1".into(), why, retention });
    }
}

fn seen() -> MetadataVersion {
    MetadataVersion { lead: 3, tag: [7; 16], revision: 300 }
}

fn version_rows(l: &mut Lines) {
    l.row(&3, &LeadRow { tag: [7; 16], revision: 299 });
    l.row(&(), &VersionRow { lead: 3, revision: 300 });
    l.row(&(), &LevelRow(300));
    l.row(&(), &OutdatedRow { chunkserver: ChunkserverId(4), seen: seen(), since_unix_ms: 1000 });
    l.row(&(CopysetId(1), ReplicaId(300)), &RetiredRow { chunkserver: ChunkserverId(4) });
    l.row(&(77, 1), &StagedRow { page: vec![1, 2, 3] });
    l.row(&77, &RecoveryRow::Rival);
}

fn service_task_row(state: ServiceTaskState) -> ServiceTaskRow {
    ServiceTaskRow {
        work: backup_of("x"),
        repository: "main".into(),
        sources: vec![VolumeId(3)],
        source_snapshot: Some(VolumeSnapshotId(8)),
        state,
        owner: 77,
        fence: 2,
        note: "n".into(),
        result: "r".into(),
        done: 3,
        total: 300,
        created_unix_ms: 1000,
        started_unix_ms: 1001,
        ended_unix_ms: 1002,
        key: Some([7; 16]),
    }
}

fn service_task_rows(l: &mut Lines) {
    use ServiceTaskState as S;
    for (id, state) in [S::Queued, S::Running, S::Cancelling, S::Done, S::Failed, S::Cancelled]
        .into_iter()
        .enumerate()
    {
        l.row(&ServiceTaskId(id as u64 + 1), &service_task_row(state));
    }
    l.row(&ServiceTaskId(4), &OpenServiceTaskRow);
    l.row(&(1, 12), &EndedServiceTaskRow(ServiceTaskId(4)));
    l.row(&[7; 16], &ServiceTaskKeyRow(ServiceTaskId(4)));
    l.row(&1, &LaneRow { open: 2, ended: 300 });
    l.row(&(Lane::Policy.queue("main") + "0000000000000004"), &QueuedTaskRow(ServiceTaskId(4)));
}

const TIMER: PolicyTimer = PolicyTimer { set_unix_ms: 1000, due_unix_ms: 1001 };

fn policy_spec() -> PolicySpec {
    let filter = VolumeFilter {
        folders: vec!["f".into()],
        labels: [("k".into(), "v".into())].into(),
        tenant: "t".into(),
        except_labels: [("x".into(), "y".into())].into(),
    };
    PolicySpec {
        filter: Some(filter),
        volumes: vec![3],
        together: true,
        mirror: crate::test_machine::mirror_policy("p", "west", &[]).mirror,
        keep_snapshots: Some(Keep {
            last: 1,
            hourly: 2,
            daily: 3,
            weekly: 4,
            monthly: 5,
            yearly: 6,
        }),
        bandwidth: 300,
        ..crate::test_machine::policy("p")
    }
}

fn last_backup() -> LastBackup {
    LastBackup { repository: "main".into(), backup: 77, snapshot_unix_ms: 1000 }
}

fn policy_rows(l: &mut Lines) {
    let id = PolicyId(2);
    let run = Run {
        number: 7,
        began_unix_ms: 1000,
        deadline_unix_ms: 1001,
        ended_unix_ms: 1002,
        total: 3,
        done: 2,
        failed: 1,
    };
    let progress = PolicyProgressRow {
        timer: Some(TIMER),
        latest: 7,
        waiting: 1..2,
        deferred: vec![vec![VolumeId(5)]],
        tasks: [(ServiceTaskId(4), RunTask { run: 7, volumes: vec![VolumeId(3)] })].into(),
        open_runs: [(7, run)].into(),
        ended_run: Some(run),
        failure: Some(RunFailure { run: 6, text: "x".into() }),
        succeeded_unix_ms: 300,
        pruning: Some(ServiceTaskId(5)),
        applied_rules: [("main".into(), Keep { last: 2, ..Default::default() })].into(),
    };
    let site = SiteTasksRow {
        open: Some(ServiceTaskId(4)),
        asked_unix_ms: 3,
        covers_unix_ms: 2,
        served_unix_ms: 1,
        failure: Some("x".into()),
    };
    let [_, track] = Track::both(id);
    let turns = [(track, LastTurn { run: 7, failure: Some("x".into()) })].into();
    l.row(&id, &PolicyRow { spec: policy_spec(), revision: 3, created_unix_ms: 1000 });
    l.row(&"p".into(), &PolicyNameRow(id));
    l.row(&track, &progress);
    l.row(&(track, 1), &RunPageRow(vec![vec![VolumeId(3)]]));
    l.row(&"main".into(), &site);
    l.row(&VolumeId(3), &ProtectionRow { last_backup: Some(last_backup()), turns });
}

#[test]
fn rows_have_their_golden_bytes() {
    let mut lines = Lines(String::new());
    namespace_rows(&mut lines);
    other_rows(&mut lines);
    salvage_rows(&mut lines);
    pool_move_rows(&mut lines);
    nvme_rows(&mut lines);
    mirror_rows(&mut lines);
    access_rows(&mut lines);
    policy_rows(&mut lines);
    repository_rows(&mut lines);
    for table in TABLES {
        assert!(
            lines.0.lines().any(|l| l.starts_with(&format!("{} ", table.number))),
            "{}",
            table.name
        );
    }
    assert_golden("rows.txt", &lines.0);
}

fn commands() -> Vec<Command> {
    let path = String::from("f/a");
    let name = String::from("s");
    let volume = VolumeId(2);
    let snapshot = VolumeSnapshotId(8);
    let epoch = AttachEpoch(3);
    let layer = LayerId(9);
    let expected = ExpectedHead { layer, seq: VolumeSeq(4), attached: Some(epoch) };
    let part = |volume, consistency| GroupPart {
        volume: VolumeId(volume),
        name: "g".into(),
        expected,
        consistency,
    };
    let parts = vec![part(2, Consistency::Quiesced), part(7, Consistency::Bypassed)];
    let group = SnapshotGroupId(300);
    vec![
        Command::FormCluster { cluster: [1; 16] },
        Command::CreateVolume {
            path: path.clone(),
            size_bytes: 1 << 30,
            create_parents: true,
            pool: "p".into(),
            options: options_row(),
            labels: Default::default(),
        },
        Command::DeleteVolume { path: path.clone(), takes: false },
        Command::RenameVolume { path: path.clone(), new_path: "b".into(), create_parents: false },
        Command::ExtendVolume { path: path.clone(), size_bytes: 2 << 30 },
        Command::CreateSnapshot {
            volume,
            name: Some(name.clone()),
            expected,
            consistency: Consistency::Quiesced,
        },
        Command::ConfirmSnapshot { snapshot },
        Command::SealSnapshot { snapshot },
        Command::DeleteSnapshot { path: path.clone(), name: name.clone() },
        Command::ReapSnapshot { snapshot },
        Command::SetLabels {
            path: path.clone(),
            snapshot: Some(name.clone()),
            set: [("k".into(), "v".into())].into(),
            remove: vec!["old".into()],
        },
        Command::CloneVolume {
            snapshot,
            new_path: "c".into(),
            create_parents: true,
            size_bytes: None,
            labels: Default::default(),
        },
        Command::RollbackVolumes {
            parts: vec![RollbackPart {
                path: path.clone(),
                snapshot: name,
                ends: Some(epoch),
                keep_ms: None,
            }],
        },
        Command::AttachVolume {
            volume: VolumeSelector::Number(volume),
            applicant: applicant(),
            way: AttachWay::Open { ends: Some(epoch), cancels: Some(6), boot: Some(epoch) },
        },
        Command::AttachVolume {
            volume: VolumeSelector::Path(path.clone()),
            applicant: applicant(),
            way: AttachWay::Resume { last: epoch, boot: Some(epoch) },
        },
        Command::ReleaseVolume { volume, holder: 5 },
        Command::BeginHold { volume, token: 5 },
        Command::EndHold { volume, token: 5 },
        Command::BeginMigration { volume, to: applicant(), boot: Some(epoch), replaces: Some(6) },
        Command::HandOverVolume { path, to: applicant().owner, only_if_free: true },
        Command::ReplaceContent(Replacement {
            volume,
            source: VolumeId(9),
            name: "b".into(),
            size_bytes: 1 << 30,
            keep_ms: Some(300),
        }),
        Command::StageContent(StagedContent {
            volume,
            path: "b".into(),
            base: Some(VolumeSnapshotId(3)),
            size_bytes: 1 << 30,
            backup: None,
            placements: vec![vec![CopysetId(2)]],
        }),
        Command::SetOrigin { volume, snapshot: VolumeSnapshotId(3), origin: origin() },
        Command::AdoptDisk { volume, disk: origin().disk },
        Command::Rekey { volume, key: wrapped(9, 2), keep_ms: Some(1000) },
        Command::DetachVolume { volume, epoch, unclean: false },
        Command::TakeVolume { volume, ends: Some(epoch), cancels: Some(6) },
        Command::AllocateSegment {
            volume,
            epoch,
            layer,
            index: SegmentIndex(1),
            copysets: vec![CopysetId(300)],
        },
        Command::ReplicasCreated { replicas: vec![(CopysetId(1), ReplicaId(2))] },
        Command::TasksDone { done: vec![(6, CopysetId(1))] },
        crate::test_machine::create_pool("p", vec![vec![ChunkserverId(1)]]),
        Command::Pool(PoolCommand::Set {
            name: "p".into(),
            replicas: Some(3),
            copysets_wanted: None,
        }),
        Command::Pool(PoolCommand::Grow { pool: PoolId(1), present: 2, copysets: vec![] }),
        Command::Pool(PoolCommand::Remove { name: "p".into() }),
        Command::Pool(PoolCommand::AcceptRisk { name: "p".into(), is_accepted: true }),
        Command::Pool(PoolCommand::Compress {
            name: "p".into(),
            is_on: Some(true),
            after_seconds: Some(60),
            pass: Some(7),
        }),
        Command::StartRemoval { copyset: CopysetId(1), conf_epoch: 2, removed: ReplicaId(3) },
        Command::FinishRemoval { copyset: CopysetId(1), conf_epoch: 2, removed: ReplicaId(3) },
        Command::CreateGroup { parts },
        Command::ConfirmGroup { group },
        Command::DropGroup { group },
        Command::SetOut { chunkserver: ChunkserverId(4), reason: Some(OutReason::Asked) },
        Command::StartMove {
            copyset: CopysetId(1),
            conf_epoch: 2,
            removed: Some(ReplicaId(3)),
            to: ChunkserverId(4),
        },
        Command::CancelMove { copyset: CopysetId(1), added: ReplicaId(9) },
        Command::FinishMove { copyset: CopysetId(1), added: ReplicaId(9) },
        Command::EndMove { copyset: CopysetId(1), added: ReplicaId(9) },
        Command::RemoveChunkserver { chunkserver: ChunkserverId(4) },
        Command::FlattenVolume { path: "f/a".into(), cancels: true },
        Command::SetLimits {
            path: "f/a".into(),
            changes: LimitChanges::default()
                .with(LimitKind::ReadIops, RateLimit::NONE)
                .with(LimitKind::WriteBytes, burst()),
        },
    ]
    .into_iter()
    .chain(service_task_commands().map(Command::ServiceTask))
    .chain(policy_commands().map(Command::Policy))
    .chain(backup_commands())
    .chain(version_commands())
    .chain(identity_commands().map(Command::Identity))
    .chain(node_commands().map(Command::MdsNode))
    .chain(other_commands())
    .chain(access_commands().map(Command::Access))
    .collect()
}

const SCRUB_ORDER: ScrubOrderRow = ScrubOrderRow { id: 300, cancel: true };

fn other_commands() -> impl Iterator<Item = Command> {
    let commands = [
        Command::FlattenLayer { layer: LayerId(300) },
        Command::RaiseLevel { level: 300 },
        Command::PauseRebalance { paused: true },
        Command::OrderScrub { chunkservers: vec![ChunkserverId(4)], order: SCRUB_ORDER },
    ];
    commands
        .into_iter()
        .chain(trash_commands().map(Command::Trash))
        .chain([Command::LimitRebalance { bytes_per_second: 1000 }])
        .chain(
            [
                MaintenanceCommand::Begin {
                    host: "h".into(),
                    seconds: 300,
                    known: vec!["k".into()],
                },
                MaintenanceCommand::End { host: "h".into() },
                MaintenanceCommand::Expire,
                MaintenanceCommand::BeginShutdown { seconds: 300 },
            ]
            .map(Command::Maintenance),
        )
        .chain([FailoverStep::Grant { replica: ReplicaId(8), term: 2048 }, FailoverStep::End].map(
            |step| {
                Command::Failover(vec![FailoverChange {
                    copyset: CopysetId(3),
                    conf_epoch: 4,
                    step,
                }])
            },
        ))
        .chain(salvage_commands().map(Command::Salvage))
        .chain(disk_commands().map(Command::Disk))
        .chain([Command::SetMetrics { on: true }])
        .chain(super::notify::golden_commands())
        .chain(super::vms::golden_commands())
        .chain(super::pool_moves::golden_commands().map(Command::PoolMove))
        .chain(mirror_commands().into_iter().map(|command| Command::Mirror(command.into())))
        .chain(super::nvme::golden_commands().map(|command| Command::Nvme(command.into())))
        .chain(super::peers::golden_commands().map(|command| Command::Peer(command.into())))
        .chain(repository_commands().map(|command| Command::Repository(command.into())))
        .chain([Command::RecordProblems { problems: vec![problem()] }])
        .chain([Command::RecordDeletion(RecordedDeletion { kind: "k".into(), text: "t".into() })])
        .chain([Command::Trash(TrashCommand::Evict {
            items: [(7, TrashEntry::Volume(VolumeId(300)))].into(),
            full_disk: Some(ChunkserverId(2)),
        })])
}

fn disk_report() -> ogee_proto::mds::DiskReport {
    use ogee_proto::mds::{DiskFault, DiskLocation, DiskReport, Drive, DriveHealth};
    let smart = DriveHealth { passed: Some(true), wear_percent: Some(7), media_errors: Some(8) };
    let [device, model, serial] = ["d", "m", "s"].map(Into::into);
    let drives = vec![Drive { device, model, serial, smart: Some(smart) }];
    let [data_dir, mount_point, device, file_system, unit] =
        ["/a/b", "/a", "p", "f", "u"].map(Into::into);
    DiskReport {
        addr: "h:1".into(),
        chunkserver: 1,
        incarnation: 77,
        has_served: true,
        location: Some(DiskLocation { data_dir, mount_point, device, file_system, unit, drives }),
        fault: Some(DiskFault { kind: 2, text: "t".into() }),
        bad_pages: 3,
        pauses: 4,
    }
}

fn disk_commands() -> [DiskCommand; 3] {
    let id = ChunkserverId(1);
    [
        DiskCommand::Report { id, report: disk_report().into(), is_expected: true },
        DiskCommand::ClearErrors { id },
        DiskCommand::TakeOut { id, reason: OutReason::Flapping, judged: Box::default() },
    ]
}

fn problem() -> RecordedProblem {
    let severity = Severity::Stalled;
    RecordedProblem { kind: "disk-full".into(), subject: "h".into(), severity, text: "t".into() }
}

fn trash_commands() -> [TrashCommand; 8] {
    let path = String::from("f/a");
    let name = String::from("s");
    let keep_ms = 2000;
    [
        TrashCommand::TrashVolume { path: path.clone(), takes: true, keep_ms },
        TrashCommand::TrashSnapshot { path: path.clone(), name: name.clone(), keep_ms },
        TrashCommand::RecoverVolume { volume: VolumeId(300), path },
        TrashCommand::RecoverSnapshot { snapshot: VolumeSnapshotId(300), name },
        TrashCommand::PurgeVolume { volume: VolumeId(300) },
        TrashCommand::PurgeSnapshot { snapshot: VolumeSnapshotId(300) },
        TrashCommand::SetTime { path: "f/a".into(), hours: Some(72) },
        TrashCommand::Tick { from_ms: 7, by_ms: 1000 },
    ]
}

const MIRROR_PEER: ogee_common::id::PeerId = ogee_common::id::PeerId(300);

fn mirror_policy() -> MirrorPolicyRow {
    let terms = MirrorTerms {
        policy: "dr".into(),
        interval_seconds: 10,
        together: true,
        flatten_clones: false,
        selected_by: Some(Default::default()),
    };
    let filter = Some(Default::default());
    let (volumes, inherited_after) = (vec![VolumeId(2)], Some(VolumeId(3)));
    MirrorPolicyRow { peer: MIRROR_PEER, filter, volumes, terms, inherited_after }
}

fn mirror_sync() -> OpenSyncRow {
    let [disk, id] = ["2", "2@3"].map(|end| format!("00000000000000ab-{end}").parse().unwrap());
    let template =
        SourceTemplate { id, disk, name: Some("v1".into()), size_bytes: 512, snapshot: 3 };
    let source = SourceVolume {
        disk,
        path: "t/a".into(),
        tenant: Some("t".into()),
        pool: "p".into(),
        size_bytes: 1024,
        options: Default::default(),
        labels: [("k".into(), "v".into())].into(),
        owner: None,
        hosts: vec!["h".into()],
        terms: mirror_policy().terms,
        generation: 4,
        snapshot: 5,
        base: 6,
        base_snapshot: 7,
        went_back: true,
        templates: vec![template.clone()],
    };
    let header = SyncHeader {
        peer: MIRROR_PEER,
        group: 8,
        point: 9,
        unix_ms: 10,
        offer_unix_ms: 11,
        date: "d".into(),
    };
    OpenSyncRow { header, volumes: vec![(VolumeId(2), source)], template: Some(template) }
}

fn mirror_rows(l: &mut Lines) {
    let volume = VolumeId(2);
    let snapshot = VolumeSnapshotId(3);
    let SourceTemplate { id, disk, .. } = mirror_sync().template.unwrap();
    let stats = ogee_proto::mds::MirrorSyncStats { data_bytes: 13, wire_bytes: 14, millis: 15 };
    let row = MirrorRow {
        generation: 4,
        group: 5,
        terms: mirror_policy().terms,
        points: vec![MirrorPoint {
            id: 6,
            snapshot,
            unix_ms: 7,
            health: PointHealth::Damaged,
            is_shared: true,
        }],
        head: SecondaryHead::Receiving { holder: 8, point: 9, base: Some(snapshot), offset: 10 },
        received: Received { syncs: 11, offer_unix_ms: 12, stats, ..Default::default() },
        needs_full_copy: true,
        verification: crate::mirrors::rows::Verification {
            pass: 16,
            is_requested: true,
            offset: 17,
            found: crate::mirrors::rows::Differences { bytes: 18, first_offset: 19 },
            known: crate::mirrors::rows::Differences { bytes: 20, first_offset: 21 },
            finished_unix_ms: 22,
        },
        ..MirrorRow::new(MIRROR_PEER, disk, MirrorRole::Secondary)
    };
    l.row(&volume, &row);
    l.row(&(MIRROR_PEER, disk.to_string()), &MirroredDiskRow(volume));
    l.row(&(MIRROR_PEER, 5, volume), &MirrorGroupRow);
    l.row(&"dr".to_owned(), &mirror_policy());
    l.row(&(), &MirrorSweepRow(volume));
    l.row(&(), &clock::MirrorClockRow { ahead_ms: 1, latest_ms: 2, unknown_until_ms: 3 });
    l.row(
        &MIRROR_PEER,
        &SecondarySettingsRow { folder: "f".into(), bandwidth: 4, ..Default::default() },
    );
    l.row(&8, &mirror_sync());
    l.row(&snapshot, &SyncAliasRow(ParentRef { layer: LayerId(4), seq: VolumeSeq(5) }));
    let kept = KeptSyncRow {
        point: 6,
        unix_ms: 7,
        interval_seconds: 10,
        until_unix_ms: 11,
        is_held: true,
    };
    l.row(&(volume, snapshot), &kept);
    let template = TemplateRow { id, offered_for: Some(volume), received_unix_ms: 7 };
    l.row(&(snapshot, MIRROR_PEER), &template);
    l.row(&(MIRROR_PEER, id.to_string()), &TemplateIdRow(snapshot));
}

fn mirror_commands() -> Vec<MirrorCommand> {
    use crate::mirrors::commands::MirrorCommand::*;
    use crate::mirrors::roles::{ChangedGroup, ChangedMirror, RoleChange};
    let snapshot = VolumeSnapshotId(3);
    let (volume, source) = mirror_sync().volumes.remove(0);
    let sync = NewSync {
        holder: 8,
        header: mirror_sync().header,
        expected: [(source.disk, 6)].into(),
        volumes: vec![source],
        following: [volume].into(),
        running: [5].into(),
    };
    let member = ChangedMirror { volume, role: MirrorRole::Demoted, point: Some(6) };
    let groups = || vec![ChangedGroup { point: 9, members: vec![member] }];
    let change = |change| Change { change, groups: groups() };
    vec![
        Sweep,
        SetSecondary { peer: MIRROR_PEER, row: Default::default() },
        AddPoint { point: 6, unix_ms: 7, snapshots: vec![snapshot] },
        Acknowledge { points: vec![(volume, 6)] },
        OfferTemplates { snapshot },
        Begin(sync.into()),
        Note { holder: 8, offsets: vec![(volume, 10)] },
        Commit { holder: 8, stats: Default::default() },
        Expire { syncs: vec![snapshot], held: vec![] },
        SetEnded { volumes: vec![(volume, true)] },
        change(RoleChange::Promote { accept_damage: true }),
        change(RoleChange::Demote { takes: true }),
        change(RoleChange::Resync { name: "n".into(), is_full: true }),
        change(RoleChange::Rehearse { name: "n".into(), accept_damage: false }),
        change(RoleChange::Stop { accept_damage: false }),
        DropTemplates { unused: vec![(snapshot, MIRROR_PEER)], unfinished: vec![volume] },
        change(RoleChange::Verify),
        Verified(VerifiedSlice {
            volume,
            snapshot,
            pass: 4,
            offset: 5,
            end: 6,
            found: Differences { bytes: 7, first_offset: 8 },
        }),
        AdvanceClock(Default::default()),
        DropObsoletePolicies,
    ]
}

fn repository() -> (RepositorySpec, RepositorySecrets) {
    let spec = RepositorySpec {
        name: "main".into(),
        id: "i".into(),
        url: "u".into(),
        endpoint: "e".into(),
        region: "r".into(),
        virtual_hosts: true,
        ca_pem: "c".into(),
        key_file: "k".into(),
        credentials_file: "f".into(),
        profile: "p".into(),
        stores_key: false,
        stores_credentials: true,
        for_tenant_volumes: false,
    };
    let [key, access_key_id, secret_access_key] = ["k", "a", "s"].map(String::from);
    (spec, RepositorySecrets { key, access_key_id, secret_access_key })
}

fn repository_rows(l: &mut Lines) {
    let (spec, secrets) = repository();
    l.row(&"main".to_owned(), &RepositoryRow { spec, revision: 300 });
    l.row(&"main".to_owned(), &RepositorySecretsRow(secrets));
}

fn repository_commands() -> [RepositoryCommand; 3] {
    let (spec, secrets) = repository();
    [
        RepositoryCommand::Add { spec: spec.clone(), secrets: secrets.clone() },
        RepositoryCommand::Set { spec, secrets, revision: 300 },
        RepositoryCommand::Remove { name: "main".into() },
    ]
}

fn nvme_rows(l: &mut Lines) {
    use ogee_common::id::NvmeGatewayId;
    let (export, gateway) = super::nvme::golden_rows();
    l.row(&NvmeExportId(4), &export);
    l.row(&(VolumeId(2), VolumeSnapshotId(3)), &ExportedRow(NvmeExportId(4)));
    l.row(&NvmeGatewayId(5), &gateway);
}

fn pool_move_rows(l: &mut Lines) {
    let [volume, target] = [2, 3].map(VolumeId);
    let [last, next] = [4, 5].map(VolumeSnapshotId);
    let task = ServiceTaskId(6);
    let layer = Some(LayerId(7));
    let at = ParentRef { layer: LayerId(8), seq: VolumeSeq(9) };
    let [base, copying] = [last, next].map(Some);
    l.row(&volume, &PoolMoveRow { task, target, layer, base, copying, last, template: Some(at) });
    l.row(&(LayerId(7), PoolId(2), VolumeSeq(1)), &CounterpartRow(at));
    l.row(&target, &MoveTargetRow(volume));
    l.row(&last, &SnapshotCopyRow(next));
    l.row(&last, &MovePinRow);
}

fn salvage_rows(l: &mut Lines) {
    let copyset = CopysetId(1);
    let chunkserver = ChunkserverId(4);
    l.row(&chunkserver, &LostChunkserverRow { copysets: vec![copyset], last_volume: VolumeId(2) });
    l.row(&copyset, &LostCopysetRow);
    l.row(&chunkserver, &SCRUB_ORDER);
    let copysets = [copyset].into();
    l.row(
        &LayerId(9),
        &FilledRow { origin: LayerId(3), size_bytes: 512, copysets, went_back: true },
    );
    let replica = |id| ReplicaRow { replica: ReplicaId(id), chunkserver, created: true };
    let survivor = Some(Survivor { old: ReplicaId(7), new: replica(9) });
    l.row(&copyset, &SalvageRow { task: 5, survivor, former: vec![replica(7)] });
    l.row(&(copyset, ReplicaId(8)), &FallbackRow(replica(8)));
    l.row(&copyset, &FailoverRow { sole: Some(ReplicaId(8)), term: 2048, since_unix_ms: 1000 });
    l.row(&(), &node_marks());
    l.row(
        &LayerId(9),
        &FormerAncestryRow(vec![ParentRef { layer: LayerId(3), seq: VolumeSeq(2) }]),
    );
}

fn salvage_commands() -> [SalvageCommand; 4] {
    let copyset = CopysetId(1);
    let dead = vec![DeadCopyset {
        copyset,
        conf_epoch: 2,
        survivor: Some(ReplicaId(7)),
        may_lose_writes: true,
    }];
    [
        SalvageCommand::DeclareLost { chunkservers: vec![ChunkserverId(4)], dead },
        SalvageCommand::AcceptOlder { copysets: [copyset].into() },
        SalvageCommand::Finish { copyset, task: 5 },
        SalvageCommand::MarkFilled { volume: VolumeId(2), epoch: AttachEpoch(3) },
    ]
}

fn identity_commands() -> [IdentityCommand; 3] {
    let registration = registration(1);
    let claim = Claim {
        registration,
        incarnation: 77,
        high_water_mark: 300,
        remembered: 400,
        instead_of: 76,
        new_disk: true,
    };
    [
        IdentityCommand::Claim(claim),
        IdentityCommand::SaveHighWaterMarks { marks: vec![(ChunkserverId(1), 500)] },
        IdentityCommand::SaveNodeMarks { marks: node_marks(), has_older_copy: true },
    ]
}

fn backup_commands() -> [Command; 2] {
    let create = Command::CreateLazyVolume {
        path: "f/a".into(),
        size_bytes: 1 << 30,
        create_parents: true,
        pool: "p".into(),
        options: options_row(),
        backup: backup_row(),
        placements: vec![vec![CopysetId(1), CopysetId(300)], vec![CopysetId(2)]],
        parent: Some(VolumeSnapshotId(8)),
        labels: Default::default(),
    };
    [create, Command::CompleteBackup { layer: LayerId(9), salvages: 0 }]
}

fn version_commands() -> [Command; 6] {
    let chunkserver = ChunkserverId(4);
    let copyset = CopysetId(1);
    let replica = ReplicaId(300);
    [
        Command::BeginLead { tag: [7; 16] },
        Command::NoteOutdated { chunkserver, seen: seen() },
        Command::DeleteOrphan { chunkserver, copyset, replica },
        Command::Recovery(RecoveryCommand::Stage { recovery: 77, part: 1, page: vec![1, 2, 3] }),
        Command::Recovery(RecoveryCommand::Install {
            recovery: 77,
            parts: 2,
            lead: 1003,
            tag: [8; 16],
            revision: 300,
        }),
        Command::Recovery(RecoveryCommand::NoteRival { id: 77, tag: [8; 16] }),
    ]
}

fn node_commands() -> impl Iterator<Item = NodeCommand> {
    let join = NodeCommand::Join { node: 0, instance: [7; 16], addr: "10.0.0.1:7000".into() };
    [NodeCommand::Seed { nodes: vec![(4, node_row())] }, join, NodeCommand::Remove { node: 300 }]
        .into_iter()
}

fn policy_commands() -> [PolicyCommand; 5] {
    let policy = PolicyId(2);
    let run = NewRun {
        timer: Some(TIMER),
        deadline_unix_ms: 1002,
        groups: vec![vec![VolumeId(3)]],
        failure: Some("x".into()),
    };
    [
        PolicyCommand::Create { spec: policy_spec().into(), timer: TIMER },
        PolicyCommand::Update { policy, revision: 3, spec: policy_spec().into(), timer: TIMER },
        PolicyCommand::Delete { policy },
        PolicyCommand::BeginRun { policy, revision: 3, run },
        PolicyCommand::NoteBackup { volume: VolumeId(3), backup: last_backup(), is_lost: true },
    ]
}

const TRASH: TrashUsage = TrashUsage { bytes: 300, items: 2 };

fn quota() -> ogee_proto::mds::Quota {
    let iops = Some(ogee_proto::mds::RateLimit { rate: 5, burst: 6, burst_seconds: 7 });
    ogee_proto::mds::Quota {
        bytes: Some(300),
        volumes: None,
        snapshots: Some(2),
        trash_bytes: Some(3),
        tasks: Some(4),
        ceiling: Some(ogee_proto::mds::VolumeLimits { iops, ..Default::default() }),
    }
}

fn invitation() -> InvitationRow {
    let principal = host_groups::host("h");
    InvitationRow { principal, by: "a".into(), groups: vec!["g".into()], expires_unix_ms: 300 }
}

fn access_rows(l: &mut Lines) {
    let name = || String::from("a");
    let used = TenantUsage { bytes: 200, volumes: 1, snapshots: 2, folders: 3 };
    l.row(&name(), &TenantRow { quota: quota(), used, trash: TRASH });
    l.row(&name(), &invitation());
    l.row(&name(), &InvitersRow([name()].into()));
    l.row(&ServiceTaskId(4), &TaskTenantRow(name()));
    l.row(&name(), &TenantTasksRow { open: 2, ended: [ServiceTaskId(4)].into() });
    l.row(&name(), &FormerTenantRow { removed_unix_ms: 300 });
    l.row(
        &VolumeId(2),
        &VolumeAccessRow {
            hosts: [name()].into(),
            writer: Some(name()),
            writer_tenant: Some(name()),
        },
    );
    l.row(&VolumeSnapshotId(8), &SharedRow);
    l.row(&name(), &MemberRow { issued_unix_s: 1, expires_unix_s: 300 });
    l.row(&name(), &UsedInvitationRow { public_key: vec![4], used_unix_ms: 300 });
    l.row(&name(), &WithdrawalRow { revision: 300, revoked: true });
    l.row(&name(), &HostGroupsRow([name()].into()));
    let (volume, snapshot) = (VolumeId(2), VolumeSnapshotId(3));
    let disk = origin().disk;
    l.row(&(volume, snapshot), &OriginRow { origin: origin(), adopted: Some(disk) });
    l.row(&disk.to_string(), &AdopterRow { volume, snapshot: Some(snapshot) });
    l.row(&snapshot, &TemporaryRow { task: Some(ServiceTaskId(4)) });
    l.row(
        &volume,
        &FormerKeysRow(vec![FormerKey { key: wrapped(9, 1), until_ms: 1000, last_sync: None }]),
    );
}

fn access_commands() -> [AccessCommand; 12] {
    use crate::access::commands::AccessCommand as C;
    let name = || String::from("a");
    [
        C::UseInvitation(ShownInvitation {
            id: name(),
            principal: invitation().principal,
            expires_unix_ms: 300,
            public_key: vec![4],
        }),
        C::NoteMember {
            principal: name(),
            row: MemberRow { issued_unix_s: 1, expires_unix_s: 300 },
        },
        C::Revoke { name: name() },
        C::Assign { path: name(), add: vec![name()], remove: vec![] },
        C::Share { path: name(), name: name(), shared: true },
        C::SetTenant { name: name(), quota: Box::new(quota()) },
        C::RemoveTenant { name: name() },
        C::ChangeGroup { group: name(), add: vec![name()], remove: vec![] },
        C::Invite { id: name(), row: invitation() },
        C::CancelInvitations { id: Some(name()) },
        C::RevokeWithInvited { name: name(), spared: [name()].into() },
        C::NoteTrash([(name(), TRASH)].into()),
    ]
}

fn service_task_commands() -> impl Iterator<Item = ServiceTaskCommand> {
    use crate::service_tasks::commands::ServiceTaskCommand as C;
    let task = ServiceTaskId(4);
    let text = || String::from("x");
    let holder = ServiceTaskHolder { task, owner: 77, fence: 2 };
    let first = [
        C::Create { work: backup_of("x"), repository: text(), key: Some([7; 16]) },
        C::Cancel { task },
        C::Take { task, owner: 77, fence: 1 },
        C::Note { holder, note: text(), done: 3, total: 300 },
    ];
    let ends = [TaskEnd::Done, TaskEnd::Failed, TaskEnd::Cancelled, TaskEnd::Released];
    first.into_iter().chain(ends.map(|end| C::End { holder, end, result: String::from("x") }))
}

#[test]
fn commands_have_their_golden_bytes() {
    let mut text = String::new();
    for (n, command) in commands().into_iter().enumerate() {
        let request = (n == 1).then_some([9; 16]);
        let caller = (n == 1).then(|| "operator:ann@a".parse().expect("a principal"));
        let envelope = Envelope { now_unix_ms: 1000, request, command, caller };
        let bytes = envelope.encode();
        assert_eq!(Envelope::decode(&bytes).expect("a command"), envelope);
        assert!(Envelope::decode(&[&bytes[..], &[0]].concat()).is_err(), "trailing bytes");
        let debug = format!("{:?}", envelope.command);
        let word = debug.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
        writeln!(text, "{word} | {}", hex::encode(&bytes)).expect("text");
    }
    assert_golden("commands.txt", &text);
}

proptest! {
    #[test]
    fn decoders_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let as_row = [&[1u8][..], &bytes].concat();
        let as_command = [&[COMMAND_VERSION][..], &bytes].concat();
        for input in [&bytes, &as_row, &as_command] {
            let _ = Envelope::decode(input);
            let _ = decode_answer(input);
            let _ = decode_row::<VolumeRow>(input);
            let _ = decode_row::<LayerRow>(input);
            let _ = decode_row::<SegmentRow>(input);
            let _ = decode_row::<CopysetRow>(input);
            let _ = decode_row::<TaskRow>(input);
            let _ = decode_row::<SnapshotGroupRow>(input);
            let _ = decode_row::<VolumeOptionsRow>(input);
            let _ = decode_row::<ServiceTaskRow>(input);
            let _ = decode_row::<BackupRow>(input);
            let _ = decode_row::<MdsNodeRow>(input);
            let _ = <(DirectoryId, String)>::from_key(input);
        }
    }
}

fn volume_info() -> VolumeInfo {
    VolumeInfo {
        id: VolumeId(2),
        path: "t/a".into(),
        tenant: Some("t".into()),
        ceiling: options_row().limits,
        hosts: vec!["h".into()],
        size_bytes: 1 << 30,
        layer: LayerId(3),
        seq: VolumeSeq(4),
        created_unix_ms: 5,
        parent: "b@v1".into(),
        parent_ids: Some((VolumeId(6), VolumeSnapshotId(7))),
        labels: [("k".into(), "v".into())].into(),
        pool_name: "p".into(),
        allocated_segments: 8,
        snapshots: 9,
        epoch: AttachEpoch(11),
        boot: AttachEpoch(10),
        cluster: 12,
        owner: applicant().owner,
        migration: Some((AttachEpoch(11), "next host".into())),
        attached_by: Some("vm host".into()),
        depth: 13,
        pool: PoolId(14),
        origin: Some(OriginRow { origin: origin(), adopted: None }),
        lineage: LayerId(15),
        pool_move: Some((ServiceTaskId(16), "q".into())),
        mirror_role: Some(MirrorRole::Demoted),
        nvme_export: Some(NvmeExportId(17)),
    }
}

fn snapshot_info() -> SnapshotInfo {
    SnapshotInfo {
        id: VolumeSnapshotId(1),
        name: "v1".into(),
        volume: VolumeId(2),
        volume_path: "t/a".into(),
        layer: LayerId(3),
        seq: VolumeSeq(4),
        size_bytes: 1 << 30,
        created_unix_ms: 5,
        ready: true,
        confirming: false,
        clones: 6,
        consistency: Consistency::Bypassed,
        group: Some(SnapshotGroupId(7)),
        group_size: 8,
        shared: true,
        nvme_export: Some(NvmeExportId(9)),
        labels: [("k".into(), "v".into())].into(),
        deleted_volume: Some("t/b".into()),
        origin: Some(OriginRow { origin: origin(), adopted: None }),
        volume_adopted: Some(origin().disk),
        cluster: 10,
    }
}

fn outcomes() -> Vec<CommandOutcome> {
    let grant = Grant {
        volume: volume_info(),
        snapshot: Some(VolumeSnapshotId(1)),
        layer: LayerId(2),
        seq: VolumeSeq(3),
        epoch: AttachEpoch(4),
        size_bytes: 1 << 30,
        ancestry: vec![(LayerId(5), VolumeSeq(6))],
        cluster: [7; 16],
        backup: Some((LayerId(5), backup_row())),
    };
    let copy = SyncCopy {
        volume: VolumeId(1),
        snapshot: 2,
        base: 3,
        size_bytes: 4,
        data_key: 5,
        offset: 6,
        is_full: true,
    };
    let task = (ServiceTaskId(1), service_task_row(ServiceTaskState::Running));
    let copying = BegunSync::Copy { holder: 7, copies: vec![copy], is_template: false };
    vec![
        CommandOutcome::Done,
        CommandOutcome::Volume(Box::new(volume_info())),
        CommandOutcome::Snapshot(Box::new(snapshot_info())),
        CommandOutcome::Attached(Box::new(grant)),
        CommandOutcome::Segment { copysets: vec![CopysetId(1)], sealing: Some(2) },
        CommandOutcome::Pool(PoolId(1)),
        CommandOutcome::Group { group: SnapshotGroupId(7), snapshots: vec![snapshot_info()] },
        CommandOutcome::ServiceTask(Box::new(task)),
        CommandOutcome::Claimed { id: ChunkserverId(1), cluster: [2; 16], older_than: 3 },
        CommandOutcome::MdsNode(1),
        CommandOutcome::RolledBack(vec![(volume_info(), Some("t/old".into()))]),
        CommandOutcome::Policy(PolicyId(1)),
        CommandOutcome::MirrorSync(BegunSync::Unchanged(vec![VolumeId(1)])),
        CommandOutcome::MirrorSync(copying),
        CommandOutcome::MirrorSync(BegunSync::Waits),
        CommandOutcome::NvmeExport(NvmeExportId(1)),
    ]
}

/// The outcome of a request is stored for its retries, so a newer build must be able to read it.
#[test]
fn outcomes_have_their_golden_bytes() {
    let mut text = String::new();
    for outcome in outcomes() {
        let debug = format!("{outcome:?}");
        let word = debug.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
        let answer = Ok(outcome);
        let bytes = encode_answer(&answer);
        assert_eq!(decode_answer(&bytes).expect("an answer"), answer);
        writeln!(text, "{word} | {}", hex::encode(&bytes)).expect("text");
    }
    assert_golden("outcomes.txt", &text);
}

#[test]
fn answers_survive_the_log() {
    let refusal = CommandRefusal::PoolInUse { volumes: vec!["a".into()], more: true };
    let answer = Err(refusal);
    assert_eq!(decode_answer(&encode_answer(&answer)).expect("an answer"), answer);
}

fn origin() -> ogee_common::owner::Origin {
    let [disk, known_as] = ["b-2", "a-1"].map(|end| format!("{end:0>18}").parse().unwrap());
    ogee_common::owner::Origin { disk, backup: 5, earlier: vec![known_as], known_as }
}
