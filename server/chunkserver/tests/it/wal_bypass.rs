//! The WAL bypass: disk usage, crashes, and reading commands back through the log's references.

use crate::support;
use bytes::{Bytes, BytesMut};
use ogee_chunkserver::store::{CopysetBypass, ReplicaFault, SpaceState, StoreTuning};
use ogee_common::checksum::crc32c_append;
use ogee_common::id::{Term, VolumeSeq};
use ogee_disk::{DataDir, DiskOp, Fault, FaultRule};
use ogee_proto::data::{Command, DropVersionHeader, Status};
use ogee_raft::api::{ApplyEntry, EntryKind, LogPos, StateMachine as _, WalBypass};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;
use support::ops::{LAYER, merge_chunk, open, write, zero};
use support::replica::{Replica, status_of, tiny};
use support::run;

const MIB: u32 = 1 << 20;

fn content(byte: u8) -> Vec<u8> {
    vec![byte; MIB as usize]
}

impl Replica {
    /// Appends a command as the next entry of the log, which its data may bypass, and applies it.
    async fn append_and_apply(&mut self, command: &Command) -> Option<Bytes> {
        let pos = LogPos { term: Term(1), index: self.next_index() as u64 };
        let bytes = command.encode();
        let placer = &self.parts().placer;
        let reference = if placer.expect(pos, &bytes) {
            placer.write_data(vec![(pos, bytes)]).await.remove(0)
        } else {
            None
        };
        self.apply(command).await;
        reference
    }

    /// Makes a shadow write to a new version, for an entry that never reaches the log.
    async fn shadow_write_without_entry(&mut self, seq: u64) -> Option<Bytes> {
        let at = LogPos { term: Term(1), index: self.next_index() as u64 };
        let large = write(seq, 0, content(1)).encode();
        let placer = &self.parts().placer;
        assert!(placer.expect(at, &large));
        placer.write_data(vec![(at, large)]).await.remove(0)
    }

    fn data_files(&self) -> usize {
        std::fs::read_dir(self.root().join("chunks/00000007")).expect("chunk directory").count()
    }

    /// Bytes that the file system has allocated for data files.
    fn allocated(&self) -> u64 {
        let files =
            std::fs::read_dir(self.root().join("chunks/00000007")).expect("chunk directory");
        files.map(|file| file.expect("a file").metadata().expect("stat").blocks() * 512).sum()
    }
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
fn the_count_of_space_follows_changes_that_leave_the_files_as_large_as_they_were() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        let older_mib =
            async |replica: &Replica| replica.count_space().await[&LAYER].older_bytes >> 20;
        for command in [open(), write(1, 0, content(1)), write(1, MIB, content(1))] {
            replica.apply(&command).await;
        }
        replica.apply(&write(2, 2 * MIB, vec![2; 4096])).await;
        assert!(replica.shadow_write_without_entry(2).await.is_some());
        assert_eq!(older_mib(&replica).await, 0, "written but not applied");
        replica.apply(&write(2, 0, content(1))).await;
        assert_eq!(older_mib(&replica).await, 1, "applied");
        replica.apply(&zero(2, MIB, MIB)).await;
        assert_eq!(older_mib(&replica).await, 2, "discarded");
    });
}

#[test]
fn overwritten_data_takes_its_space_once_after_a_checkpoint() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        for round in 0..4u8 {
            assert!(
                replica.append_and_apply(&write(1, MIB, content(round))).await.is_some(),
                "round {round}"
            );
            assert_eq!(replica.read_at(1, MIB, MIB).await.expect("read"), content(round));
            // The old slot is needed until a checkpoint covers the flip.
            replica.store().free_spare_slots(usize::MAX).await.expect("free");
            assert_eq!(
                replica.allocated(),
                u64::from(MIB) * if round == 0 { 1 } else { 2 },
                "round {round}"
            );
            replica.checkpoint().await;
            let before = replica.allocated();
            assert_eq!(replica.store().free_spare_slots(0).await.expect("free"), 0);
            assert_eq!(
                (replica.store().spare_slots_due(), replica.allocated()),
                (1, before),
                "no more than was asked for"
            );
            replica.store().free_spare_slots(usize::MAX).await.expect("free");
            assert_eq!(
                (replica.store().spare_slots_due(), replica.allocated()),
                (0, u64::from(MIB)),
                "round {round}"
            );
        }
        // A restart forgets the spare slots, and a zero frees only the active ones. A scrub frees
        // the rest.
        replica.append_and_apply(&write(1, MIB, content(9))).await.expect("bypasses the log");
        replica.checkpoint().await;
        replica.kill().await;
        replica.apply(&zero(1, MIB, MIB)).await;
        replica.checkpoint().await;
        assert_eq!(replica.allocated(), u64::from(MIB), "what was written before");
        replica.store().caught_up();
        let nobody: [ogee_raft::ReplicaSource; 0] = [];
        for row in replica.store().rows_after(None, 100) {
            replica.store().scrub_row(row, &nobody).await.expect("scrub").expect("in order");
        }
        assert_eq!(replica.allocated(), 0);
    });
}

#[test]
fn pages_that_were_flipped_or_reserved_go_by_the_log_until_the_next_checkpoint() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        assert!(replica.append_and_apply(&write(1, 0, content(1))).await.is_some());
        assert!(
            replica.append_and_apply(&write(1, 0, content(2))).await.is_none(),
            "a replay needs both slots"
        );
        assert!(
            replica.append_and_apply(&write(1, MIB, content(3))).await.is_some(),
            "other pages are free"
        );
        replica.checkpoint().await;
        let at = |index: usize| LogPos { term: Term(1), index: index as u64 };
        let next = replica.next_index();
        let first = write(1, 0, content(4)).encode();
        let second = write(1, MIB - 4096, content(5)).encode();
        let placer = &replica.parts().placer;
        assert!(placer.expect(at(next), &first) && placer.expect(at(next + 1), &second));
        let bypassed = placer.write_data(vec![(at(next), first), (at(next + 1), second)]).await;
        assert_eq!(
            bypassed.iter().map(Option::is_some).collect::<Vec<_>>(),
            [true, false],
            "one page is in both"
        );
        assert_eq!(
            replica.read_at(1, 0, MIB).await.expect("read"),
            content(2),
            "not applied, not seen"
        );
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
        let at = LogPos { term: Term(1), index: 4 };
        let placer = &replica.parts().placer;
        if placer.expect(at, &log[4].encode()) {
            assert_eq!(placer.write_data(vec![(at, log[4].encode())]).await, [None]);
        }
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
        let strike = |op, errno| FaultRule {
            op,
            path_contains: "chunks/".to_owned(),
            skip: 0,
            times: 1,
            fault: Fault::Errno(errno),
        };
        replica.faults.add(strike(DiskOp::Write, libc::ENOSPC));
        assert!(replica.append_and_apply(&write(1, 0, content(1))).await.is_none());
        assert_eq!(replica.read_at(1, 0, MIB).await.expect("read"), content(1));
        replica.checkpoint().await;
        replica.faults.add(strike(DiskOp::Sync, libc::EIO));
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
fn a_reference_gives_the_whole_command_until_its_pages_are_written_over() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        let command = write(1, 255 * 4096, content(1));
        let reference = replica.append_and_apply(&command).await.expect("bypasses the log");
        assert!(reference.len() < 2000, "{} bytes", reference.len());
        assert_eq!(
            replica.parts().placer.read_back(reference.clone()).await,
            Some(command.encode())
        );
        replica.apply(&write(1, 300 * 4096 + 512, vec![7; 512])).await;
        assert_eq!(replica.parts().placer.read_back(reference).await, None);
    });
}

#[test]
fn a_large_write_frees_the_cached_pages_that_it_replaces() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, content(1))).await;
        replica.checkpoint().await;
        replica.append_and_apply(&write(1, 0, content(2))).await.expect("bypasses the log");
        let chunks = replica.root().join("chunks/00000007");
        let file = std::fs::read_dir(&chunks).expect("list").next().expect("a file").expect("list");
        let name = file.file_name().into_string().expect("a name");
        let file = DataDir::open(&chunks).expect("open").open_data(&name).expect("open");
        let is_cached = file.append_nowait(&mut BytesMut::new(), MIB as usize, 0).expect("read");
        assert!(!is_cached);
        assert_eq!(replica.read_at(1, 0, MIB).await.expect("read"), content(2));
    });
}

/// The data file holds the only local copy of a shadow write. If it rots, a partial write must not
/// give it a valid checksum.
#[test]
fn shadow_data_that_rotted_before_a_checkpoint_are_found_damaged() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        let reference =
            replica.append_and_apply(&write(1, 0, content(1))).await.expect("bypasses the log");
        replica.kill().await;
        replica.rot(1, 16 * u64::from(MIB) + 100);
        replica.apply(&open()).await;
        let pos = LogPos { term: Term(1), index: replica.next_index() as u64 };
        let replies = replica
            .parts()
            .machine
            .apply(vec![ApplyEntry { pos, kind: EntryKind::Reference(reference) }])
            .await
            .expect("apply");
        assert_eq!(status_of(&replies[0]), Status::Ok);
        replica.apply(&write(1, 512, vec![9; 512])).await;
        assert_eq!(
            replica
                .read_at(1, 0, 4096)
                .await
                .expect_err("no checksum can vouch for the page")
                .status(),
            Status::Corrupt
        );
        assert_eq!(
            replica.read_at(1, 4096, MIB - 4096).await.expect("the others"),
            content(1)[4096..]
        );
    });
}

/// Shutdown cancels tasks while entries still arrive. A cancelled hole punch must keep the write
/// lock until it has finished.
#[test]
fn a_slot_that_is_being_freed_takes_no_new_data_with_it() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        for byte in 1..3 {
            replica.append_and_apply(&write(1, 0, content(byte))).await.expect("bypasses the log");
            replica.checkpoint().await;
        }
        let late = Fault::Delay(Duration::from_millis(200));
        replica.faults.add(FaultRule {
            op: DiskOp::Punch,
            path_contains: "chunks/".to_owned(),
            skip: 0,
            times: u64::MAX,
            fault: late,
        });
        let store = replica.store();
        let freeing = tokio::spawn(async move { store.free_spare_slots(usize::MAX).await });
        // A sleep would last until the punch is over.
        while replica.faults.fired() == 0 {
            assert!(!freeing.is_finished(), "no hole was punched");
            tokio::task::yield_now().await;
        }
        freeing.abort();
        replica
            .append_and_apply(&write(1, 0, content(3)))
            .await
            .expect("reuses the slots of the first write");
        // The paused clock advances only after all disk IO has ended.
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(replica.read_at(1, 0, MIB).await.expect("read"), content(3));
    });
}

/// After a restart, the store scans for spare slots only when the disk is full.
#[test]
fn a_full_disk_gets_the_spare_slots_of_earlier_processes_back() {
    run(async {
        let mut replica =
            Replica::new(StoreTuning { space_reserve_bytes: u64::MAX, ..tiny() }).await;
        replica.apply(&open()).await;
        for byte in 1..3 {
            replica.append_and_apply(&write(1, 0, content(byte))).await.expect("bypasses the log");
            replica.checkpoint().await;
        }
        replica.kill().await;
        replica.store().free_spare_slots(usize::MAX).await.expect("free");
        assert_eq!(replica.allocated(), 2 * u64::from(MIB), "no scan while there is space");
        assert_eq!(replica.parts().process.refresh_space().expect("usage"), SpaceState::Full);
        replica.store().free_spare_slots(usize::MAX).await.expect("free");
        assert_eq!(replica.allocated(), u64::from(MIB));
        assert_eq!(replica.read_at(1, 0, MIB).await.expect("read"), content(2));
    });
}

/// A fault for flushes of data files and their directories.
fn flushes(times: u64, fault: Fault) -> FaultRule {
    FaultRule { op: DiskOp::Sync, path_contains: "chunks/".to_owned(), skip: 0, times, fault }
}

/// The kernel would block the small write, and with it the thread of all copysets.
#[test]
fn a_small_write_waits_for_a_direct_write_to_its_file() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        let placer = CopysetBypass::new(replica.store());
        placer.leads(false);
        let at = LogPos { term: Term(1), index: replica.next_index() as u64 + 1 };
        let large = write(1, 0, content(1)).encode();
        assert!(placer.expect(at, &large));
        replica.faults.add(flushes(1, Fault::Delay(Duration::from_millis(200))));
        let store = replica.store();
        let small = async {
            replica.apply(&write(1, MIB, vec![2; 4096])).await;
            store.process().counters.wal_bypass_pages.load(std::sync::atomic::Ordering::Relaxed)
        };
        let (bypassed, pages) = tokio::join!(biased; placer.write_data(vec![(at, large)]), small);
        assert!(bypassed[0].is_some());
        assert_eq!(pages, 256, "the shadow write ended before the small write was done");
    });
}

/// A zero creates the version without touching its orphan file. The orphan scan runs before the
/// first write to that file.
#[test]
fn the_name_of_an_orphan_file_is_flushed_when_a_version_adopts_it() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![1; 4096])).await;
        replica.checkpoint().await;
        replica.faults.add(flushes(1, Fault::Errno(libc::EIO)));
        assert_eq!(replica.shadow_write_without_entry(2).await, None);
        replica.kill().await;
        replica.apply(&zero(2, 0, 4096)).await;
        let before = replica.faults.fired();
        replica.faults.add(flushes(u64::MAX, Fault::Delay(Duration::ZERO)));
        replica.store().free_spare_slots(usize::MAX).await.expect("free");
        assert_eq!(replica.data_files(), 2, "it is needed");
        replica.apply(&write(2, 0, vec![1; 4096])).await;
        replica.checkpoint().await;
        assert_eq!(replica.faults.fired() - before, 2, "the directory, then the file");
    });
}

/// A second shadow write reuses an orphan file, and its entry is never committed. The file is
/// removed when the reservation ends.
#[test]
fn an_orphan_file_is_removed_when_its_reservation_ends() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.checkpoint().await;
        replica.shadow_write_without_entry(1).await.expect("bypasses the log");
        replica.kill().await;
        replica.shadow_write_without_entry(1).await.expect("bypasses the log");
        replica.store().free_spare_slots(usize::MAX).await.expect("free");
        assert_eq!(replica.data_files(), 1, "the log may still refer to it");
        replica.apply(&open()).await;
        replica.store().free_spare_slots(usize::MAX).await.expect("free");
        assert_eq!(replica.data_files(), 0);
    });
}

/// A process is killed between making a file for shadow data and flushing its name. The first
/// checkpoint that needs the file flushes it.
#[test]
fn the_name_of_a_file_that_a_killed_process_made_is_flushed() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.checkpoint().await;
        replica.faults.add(flushes(1, Fault::Errno(libc::EIO)));
        assert_eq!(replica.shadow_write_without_entry(1).await, None);
        replica.kill().await;
        replica.apply(&write(1, 0, vec![1; 4096])).await;
        let before = replica.faults.fired();
        replica.faults.add(flushes(u64::MAX, Fault::Delay(Duration::ZERO)));
        replica.checkpoint().await;
        assert_eq!(replica.faults.fired() - before, 2, "the file and its directory");
        replica.apply(&write(1, 0, vec![1; 4096])).await;
        replica.checkpoint().await;
        assert_eq!(replica.faults.fired() - before, 3, "the file alone");
    });
}

#[test]
fn a_disk_error_while_a_slot_is_freed_ends_the_replica() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        for byte in 1..3 {
            replica.append_and_apply(&write(1, 0, content(byte))).await.expect("bypasses the log");
            replica.checkpoint().await;
        }
        replica.faults.add(FaultRule { op: DiskOp::Punch, ..flushes(1, Fault::Errno(libc::EIO)) });
        replica.store().free_spare_slots(usize::MAX).await.expect_err("the disk fails");
        assert!(replica.store().fault().is_some());
    });
}
