//! A cluster that is being upgraded has nodes of two builds. As long as its level is 0, this build
//! must make the same rows of the same log as the build of 2026-12-23: else a node that comes to
//! lead would know another truth.
//!
//! `tests/golden/level-0.txt` holds what that build made of random logs, a line for each seed. It
//! came from this very file, put into that build's tree. A difference is a fault here; the file is
//! never written anew.

use super::super::command::{Command, ExpectedHead, GroupPart};
use super::super::row::{Consistency, OutReason, TaskTodoRow, VolumeOptionsRow, VolumeRow};
use super::super::schedules::ScheduleCommand;
use super::super::service_tasks::{ServiceTaskCommand, ServiceTaskHolder, TaskEnd};
use super::super::{attach, namespace};
use super::{Bench, CLUSTER, GIB, registration};
use ogee_common::checksum::crc32c;
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, ReplicaId, SegmentIndex, ServiceTaskId, SnapshotGroupId,
    VolumeId, VolumeSnapshotId,
};
use std::fmt::Write as _;

const GOLDEN: &str = include_str!("../../../tests/golden/level-0.txt");
const SEEDS: u64 = 40;
const COMMANDS: usize = 400;

/// Random numbers that are the same in every build (xorshift64).
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 20) % sides
    }

    fn path(&mut self) -> String {
        ["a", "b", "c", "f/d", "f/e"][usize::try_from(self.roll(5)).expect("small")].to_owned()
    }

    fn name(&mut self) -> String {
        format!("s{}", self.roll(4))
    }

    fn snapshot(&mut self) -> VolumeSnapshotId {
        VolumeSnapshotId(1 + self.roll(40))
    }

    fn replica(&mut self) -> ReplicaId {
        ReplicaId(1 + self.roll(30))
    }
}

fn look(b: &Bench, path: &str) -> Option<(VolumeId, VolumeRow, ExpectedHead)> {
    b.shared.read(|tx| {
        let (id, row) = namespace::volume(tx, path).ok()?;
        let expected = attach::expected(tx, &row).ok()?;
        Some((id, row, expected))
    })
}

fn consistency(dice: &mut Dice, row: &VolumeRow) -> Consistency {
    match (row.attached.is_some(), dice.roll(2)) {
        (false, _) => Consistency::Detached,
        (true, 0) => Consistency::Quiesced,
        (true, _) => Consistency::Bypassed,
    }
}

fn of_volume(b: &Bench, dice: &mut Dice) -> Option<Command> {
    let path = dice.path();
    let name = dice.name();
    let (volume, row, expected) = look(b, &path)?;
    let attached = row.attached.as_ref().map(|a| a.epoch);
    let owner = String::new();
    let create_parents = true;
    Some(match dice.roll(14) {
        0 => Command::DeleteVolume { path, owner },
        1 => Command::RenameVolume { path, new_path: dice.path(), create_parents },
        2 => Command::ExtendVolume { path, size_bytes: GIB * (1 + dice.roll(4)) },
        3 | 4 => Command::CreateSnapshot {
            volume,
            name: (dice.roll(4) > 0).then_some(name),
            expected,
            consistency: consistency(dice, &row),
        },
        5 | 6 => Command::DeleteSnapshot { path, name },
        7 | 8 => Command::RollbackVolume { path, snapshot: name, ends: attached },
        9 => Command::AttachVolume {
            path,
            client: 1 + dice.roll(3),
            description: "d".into(),
            takes_over: attached,
        },
        10 => Command::DetachVolume { volume, epoch: attached.unwrap_or(AttachEpoch(1)) },
        11 => Command::DetachUnclean { volume, epoch: attached.unwrap_or(AttachEpoch(1)) },
        12 => Command::FlattenVolume { path, cancels: dice.roll(3) == 0 },
        _ => {
            let copysets = vec![CopysetId(1 + u32::try_from(dice.roll(3)).expect("small")); 64];
            let index = SegmentIndex(u32::try_from(dice.roll(2)).expect("small"));
            Command::AllocateSegment { volume, epoch: row.epoch, layer: row.layer, index, copysets }
        }
    })
}

fn of_snapshots(b: &Bench, dice: &mut Dice) -> Option<Command> {
    let group = SnapshotGroupId(1 + dice.roll(5));
    Some(match dice.roll(8) {
        0 => Command::ConfirmSnapshot { snapshot: dice.snapshot() },
        1 => Command::SealSnapshot { snapshot: dice.snapshot() },
        2 => Command::ReapSnapshot { snapshot: dice.snapshot() },
        3 | 4 => Command::CloneVolume {
            snapshot: dice.snapshot(),
            new_path: dice.path(),
            owner: String::new(),
            create_parents: true,
        },
        5 => {
            let mut parts = vec![];
            for path in ["a", "b"] {
                let (volume, row, expected) = look(b, path)?;
                parts.push(GroupPart {
                    volume,
                    name: dice.name(),
                    expected,
                    consistency: consistency(dice, &row),
                });
            }
            Command::CreateGroup { parts }
        }
        6 => Command::ConfirmGroup { group },
        _ => Command::DropGroup { group },
    })
}

fn of_cluster(b: &Bench, dice: &mut Dice) -> Command {
    let chunkserver = ChunkserverId(1 + u32::try_from(dice.roll(5)).expect("small"));
    let copyset = CopysetId(1 + u32::try_from(dice.roll(3)).expect("small"));
    match dice.roll(14) {
        0 => Command::RegisterChunkserver(registration(
            1 + u8::try_from(dice.roll(5)).expect("small"),
        )),
        1 => Command::ReplicasCreated { replicas: vec![(copyset, dice.replica())] },
        2 => Command::SetOut {
            chunkserver,
            reason: [None, Some(OutReason::Asked)][usize::from(dice.roll(2) == 0)],
        },
        3 => Command::StartMove {
            copyset,
            conf_epoch: dice.roll(4),
            removed: dice.replica(),
            to: chunkserver,
        },
        4 => Command::CancelMove { copyset, added: dice.replica() },
        5 => Command::FinishMove { copyset, added: dice.replica() },
        6 => Command::EndMove { copyset, added: dice.replica() },
        7 => Command::RemoveChunkserver { chunkserver },
        _ => {
            let todo = b.shared.read(|tx| tx.scan::<TaskTodoRow>(&copyset, None, 9)).expect("rows");
            Command::TasksDone {
                done: todo.into_iter().map(|((copyset, task), _)| (task, copyset)).collect(),
            }
        }
    }
}

fn of_services(dice: &mut Dice) -> Command {
    let task = ServiceTaskId(1 + dice.roll(6));
    let owner = 1 + dice.roll(2);
    let fence = dice.roll(3);
    let holder = ServiceTaskHolder { task, owner, fence };
    let kind = "backup".to_owned();
    let repository = "r".to_owned();
    let arguments = "{\"volume\":\"a\"}".to_owned();
    match dice.roll(8) {
        0 => Command::ServiceTask(ServiceTaskCommand::Create {
            kind,
            repository,
            arguments,
            key: Some([7; 16]),
        }),
        1 => Command::ServiceTask(ServiceTaskCommand::Create {
            kind,
            repository,
            arguments,
            key: None,
        }),
        2 => Command::ServiceTask(ServiceTaskCommand::Cancel { task }),
        3 => Command::ServiceTask(ServiceTaskCommand::Take { task, owner, fence }),
        4 => Command::ServiceTask(ServiceTaskCommand::End {
            holder,
            end: TaskEnd::Done,
            result: "r".into(),
        }),
        5 => Command::Schedule(ScheduleCommand::Set {
            name: dice.name(),
            kind,
            repository,
            arguments,
            every_ms: 1000,
        }),
        6 => Command::Schedule(ScheduleCommand::Run {
            name: dice.name(),
            due_unix_ms: 1000 * dice.roll(9),
        }),
        _ => Command::Schedule(ScheduleCommand::Delete { name: dice.name() }),
    }
}

fn next(b: &Bench, dice: &mut Dice) -> Command {
    let path = dice.path();
    let size_bytes = GIB * (1 + dice.roll(3));
    let owner = String::new();
    let pool = "p".to_owned();
    let options = VolumeOptionsRow { sector_bytes: 4096, ..VolumeOptionsRow::default() };
    let create = match dice.roll(4) {
        0 => Command::CreateVolumeWith {
            path,
            size_bytes,
            owner,
            create_parents: true,
            pool,
            options,
        },
        _ => Command::CreateVolume { path, size_bytes, owner, create_parents: true, pool },
    };
    let command = match dice.roll(12) {
        0 => None,
        1..=6 => of_volume(b, dice),
        7 | 8 => of_snapshots(b, dice),
        9 | 10 => Some(of_cluster(b, dice)),
        _ => Some(of_services(dice)),
    };
    command.unwrap_or(create)
}

/// The rows after a random log.
fn digest(seed: u64) -> String {
    let mut b = Bench::empty();
    let mut dice = Dice(seed + 1);
    b.run(Command::FormCluster { cluster: CLUSTER }).expect("form");
    for n in 1..=4u8 {
        b.run(Command::RegisterChunkserver(registration(n))).expect("register");
    }
    let copysets = vec![(1..=3).map(ChunkserverId).collect::<Vec<_>>(); 3];
    b.run(Command::CreatePool { name: "p".into(), replicas: 3, copysets }).expect("pool");
    let mut done = 0;
    for _ in 0..COMMANDS {
        let command = next(&b, &mut dice);
        done += usize::from(b.run(command).is_ok());
    }
    let mut bytes = vec![];
    let rows = b.rows();
    for (table, key, value) in &rows {
        bytes.push(*table);
        bytes.extend((key.len() as u64).to_le_bytes().iter().chain(key).chain(value));
    }
    let last = rows.iter().map(|(table, ..)| *table).max().unwrap_or(0);
    format!(
        "seed {seed}: {done} commands, {} rows, last table {last}, {:08x}",
        rows.len(),
        crc32c(&bytes)
    )
}

#[test]
fn before_an_upgrade_is_finalised_both_builds_make_the_same_rows() {
    let mut lines = String::new();
    for seed in 0..SEEDS {
        writeln!(lines, "{}", digest(seed)).expect("text");
    }
    if lines != GOLDEN {
        let first =
            lines.lines().zip(GOLDEN.lines().chain(std::iter::repeat(""))).find(|(a, b)| a != b);
        println!("{lines}");
        panic!("this build makes other rows than that of 2026-12-23: {first:?}");
    }
}
