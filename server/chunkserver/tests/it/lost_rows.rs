//! A record of the index that cannot be read costs only its pages, and other replicas supply them.

use crate::model::hidden;
use crate::support::ops::{
    LAYER, Other, at, is_corrupt, merge_chunk, must_wait, read_with_repair, version, with_pages,
    write, zero,
};
use crate::support::replica::{Replica, tiny};
use crate::support::world::{COPYSET, World};
use crate::support::{Rng, histories, run};
use ogee_chunkserver::store::key::{TABLE_ROW, TABLE_VERSION};
use ogee_chunkserver::store::pages::PageSet;
use ogee_chunkserver::store::rescue::copy_index;
use ogee_chunkserver::store::{FlattenOrder, ReadError, RowKey};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_disk::{MemStore, MetaStore as _};
use ogee_proto::data::{Ancestor, Command, DropVersionHeader, PageMapHeader};
use proptest::prelude::*;

const MERGE: DropVersionHeader =
    DropVersionHeader { layer: LAYER, after: VolumeSeq(0), seq: VolumeSeq(1), next: VolumeSeq(2) };

async fn lose(replica: &mut Replica, key: RowKey) {
    replica.checkpoint().await;
    replica.edit_record(TABLE_ROW, &key.encode(COPYSET), Vec::clear);
    replica.reopen().await;
}

/// Four pages of sevens, and above them a version with eights in page 0 and zeros in page 1.
async fn two_versions() -> Replica {
    let mut replica = with_pages().await;
    replica.apply(&write(2, 0, vec![8; 4096])).await;
    replica.apply(&zero(2, 4096, 4096)).await;
    replica
}

async fn check_both_versions(own: &Replica, other: &Replica) {
    let read =
        read_with_repair(own, &[Other(None), Other(Some(other.store()))], 2, 0, 5 * 4096).await;
    assert!(read.expect("repaired") == [8, 0, 7, 7, 0].map(|byte| [byte; 4096]).concat());
}

#[test]
fn a_lost_row_is_fetched_again_and_a_start_frees_its_old_blocks() {
    run(async {
        let mut own = two_versions().await;
        lose(&mut own, version(2).row(0)).await;
        assert!(must_wait(&read_with_repair(&own, &[Other(None)], 2, 0, 4096).await));
        check_both_versions(&own, &two_versions().await).await;
        own.checkpoint().await;
        own.kill().await;
        assert_eq!((own.checked_blocks(), own.allocated()), (5, 5 * 4096));
    });
}

#[test]
fn a_row_that_all_replicas_have_lost_gives_errors_and_takes_writes() {
    run(async {
        let mut own = two_versions().await;
        let mut other = two_versions().await;
        for replica in [&mut own, &mut other] {
            lose(replica, version(2).row(0)).await;
            replica.apply(&write(2, 4096, vec![9; 4096])).await;
        }
        let others = [Other(Some(other.store()))];
        for page in [0, 2, 255] {
            assert!(is_corrupt(&read_with_repair(&own, &others, 2, page * 4096, 512).await, page));
        }
        assert_eq!(own.read_at(2, 4096, 512).await.expect("written since"), [9; 512]);
        assert_eq!(own.read_at(1, 0, 512).await.expect("the snapshot"), [7; 512]);
    });
}

#[test]
fn neither_a_row_nor_its_patch_outlives_the_other() {
    let row = version(1).row(0);
    for key in [row.encode(COPYSET), row.encode_patch(COPYSET)] {
        run(async {
            let mut own = with_pages().await;
            for pages in [64, 1] {
                own.apply(&write(1, 0, vec![pages; usize::from(pages) * 4096])).await;
                own.checkpoint().await;
            }
            own.edit_record(TABLE_ROW, &key, Vec::clear);
            own.kill().await;
            assert!(is_corrupt(&own.read_at(1, 0, 512).await, 0));
            own.apply(&write(1, 0, vec![9; 64 * 4096])).await;
            own.checkpoint().await;
            own.kill().await;
            assert_eq!(own.read_at(1, 0, 512).await.expect("written since"), [9; 512]);
        });
    }
}

#[test]
fn a_peer_on_the_other_side_of_a_merge_proves_no_page_absent() {
    for (lost_seq, first) in [(2, 0), (1, 1)] {
        run(async {
            let mut replicas = [two_versions().await, two_versions().await];
            lose(&mut replicas[0], version(lost_seq).row(0)).await;
            replicas[first].apply(&merge_chunk(MERGE)).await;
            let others = [Other(Some(replicas[1].store()))];
            assert!(must_wait(&read_with_repair(&replicas[0], &others, 2, 8192, 512).await));
            replicas[1 - first].apply(&merge_chunk(MERGE)).await;
            check_both_versions(&replicas[0], &replicas[1]).await;
        });
    }
}

#[test]
fn an_install_from_a_lost_row_keeps_the_pages_that_a_third_replica_may_prove() {
    run(async {
        let [mut sender, mut third] = [with_pages().await, with_pages().await];
        for replica in [&mut sender, &mut third] {
            replica.apply(&write(1, 0, vec![8; 4096])).await;
        }
        lose(&mut sender, version(1).row(0)).await;
        third.corruption(1, 4096).await;
        let mut own = with_pages().await;
        own.install(sender.snapshot().await, &Other(Some(sender.store()))).await.expect("install");
        own.kill().await;
        assert!(is_corrupt(&own.read_at(1, 0, 512).await, 0), "it may be outdated");
        let read = read_with_repair(&own, &[Other(Some(third.store()))], 1, 0, 5 * 4096).await;
        assert!(read.expect("settled") == [8, 7, 7, 7, 0].map(|byte| [byte; 4096]).concat());
        own.check_no_leaks().await;
    });
}

#[test]
fn a_merge_waits_until_the_leader_has_both_rows() {
    run(async {
        let mut own = two_versions().await;
        let mut other = two_versions().await;
        lose(&mut own, version(2).row(0)).await;
        lose(&mut other, version(1).row(0)).await;
        let Command::Merge(header) = merge_chunk(MERGE) else { unreachable!("a merge") };
        for peer in [None, Some(other.store())] {
            let is_there = peer.is_some();
            let may = own.store().prepare_merge(&header, &[Other(peer)]).await.expect("rows");
            assert_eq!(may, is_there);
        }
        own.apply(&merge_chunk(MERGE)).await;
        other.apply(&merge_chunk(MERGE)).await;
        check_both_versions(&other, &own).await;
    });
}

#[test]
fn a_page_map_shows_no_page_that_a_lost_row_never_held() {
    run(async {
        let mut own = with_pages().await;
        let other = with_pages().await;
        lose(&mut own, version(1).row(0)).await;
        let header = PageMapHeader { at: at(1, 0, 4096), since: None, chain: vec![] };
        let alone = own.store().page_map(&header, &[Other(None)]).await;
        assert!(matches!(alone, Err(ReadError::NotReady)));
        let map = own.store().page_map(&header, &[Other(Some(other.store()))]).await.expect("map");
        assert!(map.data.contains(3) && !map.data.contains(4));
    });
}

#[test]
fn a_flatten_copies_the_pages_beneath_a_lost_row() {
    run(async {
        let mut own = with_pages().await;
        let child = LayerId(2);
        let chain = [Ancestor { layer: LAYER, seq: VolumeSeq(1) }].into();
        let order = FlattenOrder { layer: child, needed: VolumeSeq(1), chain };
        let first = PageSet::range(0..1);
        own.apply(&Command::Flatten(order.header(ChunkIndex(0), 0, first))).await;
        let base = own.store().versions().pop().expect("the child's base version");
        lose(&mut own, base.row(0)).await;
        let pages = own.store().flatten_pages(&order, ChunkIndex(0), 0, &[Other(None)]).await;
        assert_eq!(pages.expect("rows").len(), 4);
    });
}

/// A replica that has lost the parent's row copies a page that the others know to be absent. The
/// effect of a later zero or reclaim depends on which rows exist.
#[test]
fn a_flatten_from_a_lost_row_leaves_the_same_rows_on_all_replicas() {
    run(async {
        let mut own = with_pages().await;
        let mut other = with_pages().await;
        lose(&mut own, version(1).row(0)).await;
        let chain = [Ancestor { layer: LAYER, seq: VolumeSeq(1) }].into();
        let order = FlattenOrder { layer: LayerId(2), needed: VolumeSeq(1), chain };
        let flatten = Command::Flatten(order.header(ChunkIndex(0), 0, PageSet::range(9..10)));
        own.apply(&flatten).await;
        other.apply(&flatten).await;
        other.checkpoint().await;
        other.kill().await;
        let mut copy = Replica::new(tiny()).await;
        copy.install(other.snapshot().await, &Other(Some(other.store()))).await.expect("install");
        let rows = |replica: &Replica| replica.store().rows_after(None, usize::MAX);
        assert_eq!([rows(&other), rows(&copy)], [rows(&own), rows(&own)]);
    });
}

#[test]
fn a_rescue_derives_a_lost_version_record_from_its_rows() {
    run(async {
        let mut own = two_versions().await;
        own.checkpoint().await;
        own.stop().await;
        let key = version(2).encode(COPYSET);
        own.edit_record(TABLE_VERSION, &key, Vec::clear);
        let new = MemStore::new();
        assert_eq!(copy_index(&*own.meta(), &new, &[COPYSET]).expect("rescue"), []);
        let derived = new.get(TABLE_VERSION, &key).expect("get").expect("a record");
        own.edit_record(TABLE_VERSION, &key, |record| *record = derived);
        own.start().await;
        assert_eq!(own.read_at(2, 0, 512).await.expect("without a peer"), [8; 512]);
        assert_eq!(own.checked_blocks(), 5);
    });
}

/// A leader loses rows, and continues planning and applying entries. Its peer often lags, and a
/// third replica installs from it.
async fn history(seed: u64, mut world: World) {
    let mut rng = Rng::new(seed);
    let mut own = Replica::new(tiny()).await;
    let mut other = Replica::new(tiny()).await;
    let others = [Other(Some(other.store()))];
    let mut copy = Replica::new(tiny()).await;
    for _ in 0..50 {
        world.event(&mut rng);
        own.catch_up(&world.log, world.log.len()).await;
        let rows = own.store().rows_after(None, usize::MAX);
        match rng.below(12) {
            0..3 if !rows.is_empty() => lose(&mut own, rng.pick(&rows)).await,
            3..6 => hidden(&own).await.iter().for_each(|entry| world.reclaim(entry)),
            6 | 7 => other.catch_up(&world.log, world.log.len()).await,
            8 => drop(own.store().repair_queued(&others).await.expect("repair")),
            9 if copy.next_index() < own.next_index() => {
                let sender = Other(Some(own.store()));
                copy.install(own.snapshot().await, &sender).await.expect("install");
            }
            10 => _ = own.clean().await,
            _ => {}
        }
    }
    other.catch_up(&world.log, world.log.len()).await;
    for replica in [own, copy] {
        check_heals(replica, &other, &world).await;
    }
}

async fn check_heals(mut own: Replica, other: &Replica, world: &World) {
    let others = [Other(Some(other.store()))];
    own.catch_up(&world.log, world.log.len()).await;
    own.checkpoint().await;
    own.kill().await;
    // A comparison reads every row.
    own.store().compare(None, None, &others).await.expect("compare");
    for _ in 0..2 * own.store().rows_awaiting_repair() {
        own.store().repair_queued(&others).await.expect("repair");
    }
    let found = own.store().compare(None, None, &others).await.expect("compare");
    assert_eq!((found.different, found.uncompared), (vec![], vec![]));
    let rows = |replica: &Replica| replica.store().rows_after(None, usize::MAX);
    assert_eq!(rows(&own), rows(other));
    own.checkpoint().await;
    own.kill().await;
    own.check(world).await;
    own.check_no_leaks().await;
}

#[test]
fn a_history_that_reclaims_pages_which_were_flattened_from_a_lost_row() {
    run(history(5_530_660_544_659_737_629, World::default()));
}

proptest! {
    #![proptest_config(histories(48))]
    #[test]
    fn lost_rows_change_no_history(seed in any::<u64>(), is_lazy in any::<bool>()) {
        run(history(seed, if is_lazy { World::lazy() } else { World::default() }));
    }
}
