//! Connections and TLS.

mod link;
mod tls;

/// Stops tokio's clock for the rest of a test on real sockets, so that a busy machine cannot cause
/// a connect timeout. A paused clock does not jump ahead while a blocking task runs. If the test
/// hangs, that task ends with the watchdog, and the timeouts fire.
fn freeze_clock() {
    tokio::time::pause();
    let (alive, ended) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv_timeout(ogee_test_support::wait::WATCHDOG));
    tokio::spawn(async move {
        let _until_the_runtime_ends = alive;
        std::future::pending::<()>().await;
    });
}
