//! A volume keeps its data key, and nobody reaches it without naming that.

use super::options::create_with;
use super::replacement::{replace, stage};
use crate::attach::{Applicant, AttachWay};
use crate::command::Command;
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::Consistency;
use crate::test_machine::{GIB, TestMachine, tool};
use crate::volumes::TICK_MS_MAX;
use crate::volumes::encryption::{FORMER_KEYS_MAX, former_keys, has_former_keys, key_of};
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeOptionsRow;
use crate::volumes::trash::TrashCommand;
use ogee_proto::mds::WrappedKey;

pub(super) fn wrapped(data_key: u64, fingerprint: u64) -> WrappedKey {
    WrappedKey { name: "k".into(), fingerprint, data_key, wrapped: "ab".into() }
}

/// `a` and `b` have the data keys 1 and 2.
fn three_volumes() -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    for (path, key) in [("plain", None), ("a", Some(wrapped(1, 0))), ("b", Some(wrapped(2, 0)))] {
        create_with(&mut b, path, VolumeOptionsRow { key, ..Default::default() });
    }
    b
}

fn key(b: &TestMachine, path: &str) -> Option<WrappedKey> {
    let (id, _) = b.row(path);
    b.read(|tx| key_of(tx, id))
}

fn rekey(b: &mut TestMachine, path: &str, key: WrappedKey) -> Result<(), CommandRefusal> {
    b.run(Command::Rekey { volume: b.row(path).0, key, keep_ms: Some(TICK_MS_MAX) }).map(drop)
}

#[test]
fn only_a_client_that_names_the_data_key_attaches() {
    for (path, own) in [("plain", 0), ("a", 1)] {
        for data_key in 0..3 {
            let attached = three_volumes().run(Command::AttachVolume {
                volume: VolumeSelector::Path(path.into()),
                applicant: Applicant { data_key, ..tool(7) },
                way: AttachWay::Open { ends: None, cancels: None, boot: None },
            });
            assert_eq!(attached.is_ok(), data_key == own, "{path} with {data_key}");
        }
    }
}

#[test]
fn content_never_gets_another_data_key() {
    let mut b = three_volumes();
    for (path, source) in [("a", "plain"), ("plain", "a"), ("a", "b")] {
        assert!(matches!(replace(&mut b, path, source), Err(CommandRefusal::UnfitContent { .. })));
        assert_eq!(rekey(&mut b, path, wrapped(2, 0)), Err(CommandRefusal::OtherDataKey));
    }
    let snapshot = b.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    stage(&mut b, "a", None, GIB).expect("staged");
    rekey(&mut b, "a", wrapped(1, 5)).expect("rekeyed");
    replace(&mut b, "a", "a.new").expect("only the wrapping differs");
    b.rollback("a", "s").expect("rollback");
    b.delete("a").expect("deleted");
    b.clone_of(&snapshot, "clone").expect("clone");
    assert_eq!(key(&b, "clone"), Some(wrapped(1, 5)));
}

#[test]
fn no_number_of_rekeys_destroys_a_wrapping_before_the_trash_would() {
    let mut b = three_volumes();
    let (volume, _) = b.row("a");
    for version in (1..=FORMER_KEYS_MAX as u64).flat_map(|n| [n, n]) {
        rekey(&mut b, "a", wrapped(1, version)).expect("a repeat costs nothing");
    }
    assert_eq!(rekey(&mut b, "a", wrapped(1, 99)), Err(CommandRefusal::TooManyRekeys));
    rekey(&mut b, "a", wrapped(1, 1)).expect("the way back stays open");
    for _ in 0..2 {
        assert_eq!(b.read(|tx| former_keys(tx, volume))[0], wrapped(1, 0));
        let tick = TrashCommand::Tick {
            from_ms: b.read(crate::volumes::trash_clock_ms),
            by_ms: TICK_MS_MAX,
        };
        b.run(Command::Trash(tick)).expect("tick");
    }
    assert!(!b.read(has_former_keys));

    rekey(&mut b, "a", wrapped(1, 2)).expect("rekeyed");
    b.run(Command::Rekey { volume, key: wrapped(1, 2), keep_ms: None }).expect("permanently");
    rekey(&mut b, "b", wrapped(2, 2)).expect("rekeyed");
    b.delete("b").expect("deleted");
    assert!(!b.read(has_former_keys));
}
