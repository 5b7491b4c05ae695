//! Slow connections. Each direction of each connection has the whole rate, and deep buffers.

use crate::WINDOW_BYTES;
use std::cell::Cell;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

const PACKET_BYTES: usize = 16 << 10;
const FLYING_PACKETS_MAX: usize = 4096;

thread_local! {
    static SHAPE: Cell<Option<(u64, Duration)>> = const { Cell::new(None) };
    static CARRIED: Cell<u64> = const { Cell::new(0) };
}

/// Sets the rate and the round trip of all connections that this thread has opened, or will open,
/// since its first call.
pub fn shape(bytes_per_second: u64, round_trip: Duration) {
    SHAPE.set(Some((bytes_per_second, round_trip / 2)));
}

/// The bytes that shaped connections have carried since the last call.
pub fn take_carried() -> u64 {
    CARRIED.take()
}

pub(crate) async fn shaped(far: DuplexStream) -> DuplexStream {
    let Some((_, delay)) = SHAPE.get() else { return far };
    sleep(delay * 2).await;
    let (ours, near) = tokio::io::duplex(WINDOW_BYTES);
    let (from_near, to_near) = tokio::io::split(near);
    let (from_far, to_far) = tokio::io::split(far);
    tokio::spawn(carry(from_near, to_far));
    tokio::spawn(carry(from_far, to_near));
    ours
}

async fn carry(mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>) {
    let (sent, mut flying) = mpsc::channel::<(Instant, Vec<u8>)>(FLYING_PACKETS_MAX);
    tokio::spawn(async move {
        while let Some((due, packet)) = flying.recv().await {
            sleep_until(due).await;
            to.write_all(&packet).await?;
        }
        to.shutdown().await
    });
    let mut packet = vec![0; PACKET_BYTES];
    while let (Ok(len @ 1..), Some((rate, delay))) = (from.read(&mut packet).await, SHAPE.get()) {
        sleep(Duration::from_millis(len as u64 * 1000 / rate)).await;
        CARRIED.set(CARRIED.get() + len as u64);
        if sent.send((Instant::now() + delay, packet[..len].to_vec())).await.is_err() {
            return;
        }
    }
}
