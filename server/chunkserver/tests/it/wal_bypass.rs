//! The WAL bypass: disk usage, crashes, and reading commands back through the log's references.

use crate::support;
use bytes::Bytes;
use futures_util::future::join_all;
use ogee_chunkserver::store::{CopysetBypass, ReplicaFault};
use ogee_common::checksum::crc32c_append;
use ogee_common::id::{CopysetId, Term, VolumeSeq};
use ogee_disk::DiskOp;
use ogee_proto::data::{DropVersionHeader, Status};
use ogee_raft::api::{ApplyEntry, EntryKind, LogPos, StateMachine as _, WalBypass};
use std::sync::atomic::Ordering;
use support::neighbour::Neighbour;
use support::ops::{LAYER, merge_chunk, open, with_pages, write, zero};
use support::replica::{Replica, status_of, tiny};
use support::run;

const MIB: u32 = 1 << 20;

fn content(byte: u8) -> Vec<u8> {
    vec![byte; MIB as usize]
}

#[test]
fn the_checksum_of_a_large_write_follows_from_its_header() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        let placer = &replica.parts().placer;
        let data: Vec<u8> = (0..251).cycle().take(MIB as usize).collect();
        let intact = write(1, MIB, data.clone()).encode();
        assert_eq!(placer.checksum(7, &intact), Some(crc32c_append(7, &intact)));
        assert_eq!(placer.checksum(7, &damaged(&intact)), placer.checksum(7, &intact));
        assert_eq!(
            placer.checksum(7, &write(1, 512, data).encode()),
            None,
            "an unaligned write never bypasses the log"
        );
    });
}

#[test]
fn a_refused_frame_fails_the_leader_only_if_its_own_copy_is_damaged() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        let parts = replica.parts();
        let large = write(1, 0, content(1)).encode();
        for intact in [&large, &open().encode(), &write(1, 512, vec![1; 8192]).encode()] {
            parts.placer.refused(1, intact);
        }
        assert_eq!(parts.store.fault(), None);
        parts.placer.refused(1, &damaged(&large));
        assert_eq!(parts.store.fault(), Some(ReplicaFault::Damaged));
    });
}

fn damaged(command: &[u8]) -> Bytes {
    let mut bytes = command.to_vec();
    bytes[command.len() / 2] ^= 1;
    bytes.into()
}

#[test]
fn a_leader_fails_if_a_write_was_damaged_in_its_memory() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        let pos = LogPos { term: Term(1), index: replica.next_index() as u64 };
        let parts = replica.parts();
        let command = damaged(&write(1, 0, content(1)).encode());
        assert!(parts.placer.expect(pos, &command));
        assert_eq!(parts.placer.write_data(vec![(pos, command)]).await, [None]);
        assert_eq!(parts.store.fault(), Some(ReplicaFault::Damaged));
    });
}

#[test]
fn the_count_of_space_follows_shadow_writes_and_discards() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        let older_mib =
            async |replica: &Replica| replica.count_space().await[&LAYER].older_bytes >> 20;
        for command in [open(), write(1, 0, content(1)), write(1, MIB, content(1))] {
            replica.apply(&command).await;
        }
        replica.apply(&write(2, 2 * MIB, vec![2; 4096])).await;
        assert!(replica.append_next(&write(2, 0, content(1))).await.is_some());
        assert_eq!(older_mib(&replica).await, 0, "written but not applied");
        replica.apply(&write(2, 0, content(1))).await;
        assert_eq!(older_mib(&replica).await, 1, "applied");
        replica.apply(&zero(2, MIB, MIB)).await;
        assert_eq!(older_mib(&replica).await, 2, "discarded");
    });
}

#[test]
fn a_large_write_is_written_once_and_takes_its_space_once_after_a_checkpoint() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        for round in 1..=3 {
            replica.append_and_apply(&write(1, 0, content(round))).await.expect("bypasses the log");
            assert_eq!(replica.read_at(1, 0, MIB).await.expect("read"), content(round));
            assert_eq!(replica.allocated(), u64::from(round) << 20, "the log needs them all");
        }
        replica.checkpoint().await;
        assert_eq!(replica.allocated(), 1 << 20);
        let written = &replica.parts().dir.data_counters().written_bytes;
        assert_eq!(written.load(Ordering::Relaxed), 3 << 20);
    });
}

#[test]
fn the_blocks_of_references_stay_reserved_across_a_restart_and_a_reopening() {
    for restarts in [false, true] {
        run(async {
            let mut replica = with_pages().await;
            replica.checkpoint().await;
            let log = [1, 2, 3].map(|byte| write(1, 0, vec![byte; 8192]));
            // The first is overwritten, the second is live, and the third is not committed.
            let references = [
                replica.append_and_apply(&log[0]).await,
                replica.append_and_apply(&log[1]).await,
                replica.append_next(&log[2]).await,
            ];
            assert_eq!(replica.read_at(1, 0, 8192).await.expect("read"), [2; 8192]);
            if restarts {
                replica.kill().await;
            } else {
                replica.reopen().await;
            }
            let mut neighbour = Neighbour::of(&replica).await;
            for ((byte, command), reference) in (1..).zip(&log).zip(references) {
                for _ in 0..3 {
                    neighbour.write_durably(vec![0xEE; 8192]).await;
                }
                let reference = reference.expect("bypasses the log");
                let read = replica.parts().placer.read_back(reference).await;
                assert_eq!(read, Some(command.encode()));
                replica.apply(command).await;
                assert_eq!(replica.read_at(1, 0, 8192).await.expect("replayed"), [byte; 8192]);
                replica.checkpoint().await;
            }
            drop(neighbour);
            replica.check_no_leaks().await;
            replica.kill().await;
            assert_eq!(replica.allocated(), 6 * 4096, "old references reserve nothing");
        });
    }
}

#[test]
fn a_group_commit_gives_each_copyset_its_own_reference_and_none_after_a_failed_flush() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        let process = replica.store().process().clone();
        let stores: Vec<_> = (100..108).map(|id| process.copyset(CopysetId(id))).collect();
        let bypasses: Vec<_> = stores.iter().cloned().map(CopysetBypass::new).collect();
        let commands: Vec<_> = (0..8).map(|byte| write(1, 0, vec![byte; 8192]).encode()).collect();
        let write_all = |index| {
            let pos = LogPos { term: Term(1), index };
            join_all(bypasses.iter().zip(&commands).map(move |(bypass, command)| {
                assert!(bypass.expect(pos, command));
                bypass.write_data(vec![(pos, command.clone())])
            }))
        };
        let references = write_all(1).await.concat();
        for ((bypass, command), reference) in bypasses.iter().zip(&commands).zip(references) {
            let read = bypass.read_back(reference.expect("bypasses the log")).await;
            assert_eq!(read.as_ref(), Some(command), "each gets its own blocks");
        }
        let written = &replica.parts().dir.data_counters().written_bytes;
        assert_eq!(written.load(Ordering::Relaxed), 8 * 8192);

        replica.fail(DiskOp::Sync, libc::EIO, 1);
        assert_eq!(write_all(2).await.concat(), vec![None; 8]);
        assert!(process.failure().borrow().is_some());
    });
}

/// A third leader may append it again.
#[test]
fn a_truncated_entry_keeps_its_blocks_until_a_checkpoint_passes_it() {
    run(async {
        let mut replica = with_pages().await;
        let command = write(1, 0, vec![1; 8192]);
        let reference = replica.append_next(&command).await.expect("bypasses the log");
        let pos = LogPos { term: Term(2), index: replica.next_index() as u64 };
        let rival = write(1, 0, vec![2; 8192]).encode();
        replica.shadow_write(pos, &rival).await.expect("bypasses the log");
        replica.checkpoint().await;
        Neighbour::of(&replica).await.write_durably(vec![0xEE; 8192]).await;
        assert_eq!(replica.allocated(), 10 * 4096);
        assert_eq!(replica.append_next(&command).await, Some(reference), "it is written once");
        replica.apply(&command).await;
        assert_eq!(replica.read_at(1, 0, 8192).await.expect("read"), [1; 8192]);
        replica.checkpoint().await;
        assert_eq!(replica.allocated(), 6 * 4096);
        replica.check_no_leaks().await;
    });
}

#[test]
fn a_reference_without_a_reservation_is_never_applied() {
    run(async {
        let mut replica = with_pages().await;
        replica.checkpoint().await;
        let pos = LogPos { term: Term(1), index: replica.next_index() as u64 };
        let reference = replica.append_next(&write(1, 0, vec![1; 4096])).await;
        replica.truncate_log(pos.index);
        replica.kill().await;
        assert_eq!(replica.allocated(), 4 * 4096, "the log does not refer to the block");
        let kind = EntryKind::Reference(reference.expect("bypasses the log"));
        replica.parts().machine.apply(vec![ApplyEntry { pos, kind }]).await.expect_err("it stops");
        assert_eq!(replica.store().fault(), Some(ReplicaFault::Damaged));
    });
}

/// A late write targets a version that was merged away. No checkpoint covers the merge yet, so a
/// replay still reads that version.
#[test]
fn a_late_write_touches_no_version_that_a_replay_still_needs() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        let drop_first = DropVersionHeader {
            layer: LAYER,
            after: VolumeSeq(0),
            seq: VolumeSeq(1),
            next: VolumeSeq(2),
        };
        let log = [
            open(),
            write(1, 0, content(1)),
            write(2, 0, vec![2; 512]),
            merge_chunk(drop_first),
            write(1, 0, content(9)),
        ];
        for command in &log[..2] {
            replica.append_and_apply(command).await;
        }
        replica.checkpoint().await;
        for command in &log[2..4] {
            replica.apply(command).await;
        }
        replica.append_next(&log[4]).await.expect("bypasses the log");
        assert_eq!(status_of(&replica.try_apply(&log[4]).await.expect("apply")), Status::StaleSeq);
        replica.kill().await;
        for command in &log[replica.next_index()..4] {
            replica.apply(command).await;
        }
        let expected = [vec![2; 512], vec![1; MIB as usize - 512]].concat();
        assert_eq!(replica.read_at(2, 0, MIB).await.expect("read"), expected);
    });
}

/// On a full disk the data goes through the log. A failed flush stops the replica, because the
/// kernel reports the error only once.
#[test]
fn a_full_disk_is_no_failure_and_a_failed_flush_ends_the_replica() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.fail(DiskOp::Write, libc::ENOSPC, 1);
        assert!(replica.append_and_apply(&write(1, 0, content(1))).await.is_none());
        assert_eq!(replica.read_at(1, 0, MIB).await.expect("read"), content(1));
        replica.checkpoint().await;
        replica.fail(DiskOp::Sync, libc::EIO, 1);
        let at = LogPos { term: Term(1), index: replica.next_index() as u64 };
        let next = write(1, 0, content(2));
        let placer = &replica.parts().placer;
        assert!(placer.expect(at, &next.encode()));
        assert_eq!(placer.write_data(vec![(at, next.encode())]).await, [None]);
        assert!(replica.try_apply(&next).await.is_err(), "the replica is out");
        assert!(replica.parts().machine.checkpoint().await.is_err());
    });
}

#[test]
fn a_reference_gives_the_whole_command_while_it_is_reserved_or_its_pages_are_unchanged() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        let command = write(1, 255 * 4096, content(1));
        let reference = replica.append_and_apply(&command).await.expect("bypasses the log");
        assert!(reference.len() < 2000, "{} bytes", reference.len());
        replica.checkpoint().await;
        let read = replica.parts().placer.read_back(reference.clone()).await;
        assert_eq!(read, Some(command.encode()), "from its pages");
        let again = replica.append_and_apply(&command).await.expect("bypasses the log");
        replica.apply(&write(1, 300 * 4096 + 512, vec![7; 512])).await;
        assert_eq!(replica.parts().placer.read_back(reference).await, None);
        let read = replica.parts().placer.read_back(again.clone()).await;
        assert_eq!(read, Some(command.encode()), "from its reserved blocks");
        replica.checkpoint().await;
        assert_eq!(replica.parts().placer.read_back(again).await, None);
    });
}

/// A block file holds the only local copy of a shadow write. If it decays, a partial write must not
/// give it a valid checksum.
#[test]
fn shadow_data_that_decayed_before_a_checkpoint_are_found_damaged() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        let large = write(1, 0, content(1));
        replica.append_and_apply(&large).await.expect("bypasses the log");
        replica.corruption(1, 100).await;
        replica.kill().await;
        replica.apply(&open()).await;
        replica.apply(&large).await;
        replica.apply(&write(1, 512, vec![9; 512])).await;
        assert_eq!(
            replica
                .read_at(1, 0, 4096)
                .await
                .expect_err("no checksum can confirm the page")
                .status(),
            Status::Corrupt
        );
        assert_eq!(
            replica.read_at(1, 4096, MIB - 4096).await.expect("the others"),
            content(1)[4096..]
        );
    });
}
