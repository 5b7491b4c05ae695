//! Real sockets, several threads and the control thread. These tests assert only outcomes: on a
//! busy machine any attempt may time out and be retried.

use crate::abandoned::{cancel_write, overwrite_stays};
use crate::chunkserver::{Observed, Reaction};
use crate::{Fixture, pattern, read, within, write};
use ogee_client::BlockDevice;
use ogee_proto::data::Opcode;
use ogee_proto::mds::attach_event::Event;
use ogee_test_support::wait::until_async;

#[tokio::test]
async fn a_write_whose_handle_and_runtime_are_gone_does_not_undo_a_later_one() {
    let f = Fixture::on_real_sockets().await;
    let v = f.open().await;
    let other = v.for_thread();
    let data = f.data.clone();
    let thread = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(cancel_write(&data, &other, 0, 4096));
    });
    thread.await.expect("no panic");
    overwrite_stays(&f, &v, 4096).await;
}

#[tokio::test]
async fn handles_have_their_own_sessions_and_share_the_data() {
    let f = Fixture::on_real_sockets().await;
    let v = f.open().await;
    write(&v, 0, pattern(1, 4096)).await;
    let other = v.for_thread();
    // On a thread and runtime of its own, as a front end uses it.
    let seen = std::thread::spawn(move || {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let data = other.read(0, 4096).await.expect("reads").to_vec();
            other.write(4096, pattern(2, 4096)).await.expect("writes");
            data
        })
    });
    until_async("the other thread", || seen.is_finished()).await;
    assert_eq!(seen.join().expect("no panic"), pattern(1, 4096));
    assert_eq!(read(&v, 4096, 4096).await, pattern(2, 4096));
    let log = f.data.log();
    let sessions: std::collections::HashSet<u64> = log
        .iter()
        .filter_map(|s| if let Observed::Hello { session, .. } = s { Some(*session) } else { None })
        .collect();
    assert_eq!(sessions.len(), 2);
}

#[tokio::test]
async fn large_io_survives_closed_sockets_and_new_leaders() {
    let f = Fixture::on_real_sockets().await;
    let v = f.open().await;
    for (tag, reaction) in [(1, Reaction::Close), (2, Reaction::CloseAfter)] {
        f.data.script(Opcode::Write, 1, reaction.clone());
        f.data.script(Opcode::Read, 1, reaction);
        write(&v, 512, pattern(tag, 4 << 20)).await;
        f.data.move_leaders();
        assert!(read(&v, 512, 4 << 20).await == pattern(tag, 4 << 20));
    }
}

#[tokio::test]
async fn the_control_thread_quiesces_and_resumes_a_writer() {
    let f = Fixture::on_real_sockets().await;
    let v = f.open_watched().await;
    write(&v, 0, pattern(1, 4096)).await;
    f.mds.send(Event::Quiesce(5));
    until_async("the acknowledgement", || f.mds.inner().acks.contains(&5)).await;
    f.mds.commit_snapshot();
    f.mds.send_state();
    write(&v, 0, pattern(2, 4096)).await;
    let snapshot = f.open_as("vol@s1", ogee_client::OpenMode::ReadOnly).await;
    assert_eq!(read(&snapshot, 0, 4096).await, pattern(1, 4096));
    assert_eq!(read(&v, 0, 4096).await, pattern(2, 4096));
    within(v.detach()).await.expect("detached");
}
