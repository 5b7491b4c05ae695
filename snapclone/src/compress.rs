//! Compresses objects with zstd. All levels are decompressed in the same way, so the choices here
//! are not part of the repository format.

use ogee_common::checksum::crc32c;
use parking_lot::{Condvar, Mutex};
use std::sync::LazyLock;
use std::thread::available_parallelism;
use tokio::task::JoinError;
use zstd::bulk::Compressor;
use zstd::zstd_safe::CParameter;

/// zstd's level and shortest match for most objects.
const QUICK: (i32, u32) = (4, 4);
/// This stores 5 % less of a Debian system than [`QUICK`], in almost three times the CPU time.
const THOROUGH: (i32, u32) = (6, 5);
/// One object in this many is compressed thoroughly, as a compromise. With none, a backup can be
/// larger than restic's, whose chunking also deduplicates data that has moved. With all of them, or
/// with level 5 throughout, the backup is too slow.
const THOROUGH_EVERY: u32 = 3;

/// Compressors that are not in use. The last one is the most likely to be in the CPU's cache.
static IDLE: Mutex<Vec<Compressor<'static>>> = Mutex::new(Vec::new());

/// Runs `work` on a blocking thread, with at most one such thread per core running at a time. More
/// threads would evict each other's compression tables from the CPU's cache.
///
/// The thread waits for a free core, not the future. Otherwise a backup that is not being polled
/// could hold a core and block the other backups.
pub(crate) async fn on_a_core<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    ogee_common::sim::spawn_blocking(move || {
        let _turn = CoreTurn::take();
        work()
    })
    .await
}

static FREE_CORES: LazyLock<Mutex<usize>> =
    LazyLock::new(|| Mutex::new(available_parallelism().map_or(1, usize::from)));
static CORE_FREED: Condvar = Condvar::new();

/// The right to use one core. Taking it blocks the thread; dropping it wakes the next one.
struct CoreTurn;

impl CoreTurn {
    fn take() -> Self {
        let mut free = FREE_CORES.lock();
        CORE_FREED.wait_while(&mut free, |free| *free == 0);
        *free -= 1;
        Self
    }
}

impl Drop for CoreTurn {
    fn drop(&mut self) {
        *FREE_CORES.lock() += 1;
        CORE_FREED.notify_one();
    }
}

/// Returns one zstd frame, or `None` if zstd fails. Equal content gives an equal frame.
pub(crate) fn compress(content: &[u8]) -> Option<Vec<u8>> {
    let reused = IDLE.lock().pop();
    let mut compressor = reused.unwrap_or_default();
    let is_thorough = crc32c(content).is_multiple_of(THOROUGH_EVERY);
    let (level, min_match) = if is_thorough { THOROUGH } else { QUICK };
    compressor.set_parameter(CParameter::CompressionLevel(level)).ok()?;
    compressor.set_parameter(CParameter::MinMatch(min_match)).ok()?;
    let frame = compressor.compress(content).ok()?;
    IDLE.lock().push(compressor);
    Some(frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compressor_that_changes_its_level_gives_the_same_frames_again() {
        let text = |n: u32| (0..5000).flat_map(move |i| format!("{} ", i * i % n).into_bytes());
        let contents: Vec<Vec<u8>> = (1000..1020).map(|n| text(n).collect()).collect();
        let thorough = contents.iter().filter(|c| crc32c(c).is_multiple_of(THOROUGH_EVERY));
        assert!((1..contents.len()).contains(&thorough.count()));
        let frames: Vec<_> = contents.iter().map(|c| compress(c).expect("a frame")).collect();
        for (content, frame) in contents.iter().zip(&frames).rev() {
            assert_eq!(compress(content).as_ref(), Some(frame));
            assert_eq!(&zstd::bulk::decompress(frame, content.len()).expect("content"), content);
        }
    }
}
