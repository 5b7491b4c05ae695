//! Advances a copy of a volume from one snapshot to the next.
//!
//! The diff comes from `ogee image export --since` or `rbd export-diff` (`rbd_diff.rs`). Before
//! writing, the command attaches the volume exclusively and checks that it matches the start
//! snapshot. It creates the end snapshot last, so that snapshot exists only if the diff is fully
//! applied.
//!
//! A failure rolls the volume back, unless the end snapshot was already requested: the cluster
//! might still create it, and it would then capture the old content. If the process dies, the next
//! run finds unexpected changes, and `--rollback` undoes them.

use crate::Result;
use crate::error::{CliError, ErrorKind};
use crate::open::{close_volume, grow_volume};
use crate::rbd_diff::{DiffError, DiffHeader, DiffRange, DiffReader};
use crate::sdk_error::io_failed;
use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_cli_support::lookup::{FoundVolume, find_snapshot, open_to_write, position_of, stat};
use ogee_cli_support::progress::Progress;
use ogee_cli_support::work::{blocking, unless_stopped};
use ogee_client::{BlockDevice, Cluster, ExtentKind, ExtentWalk, SnapshotPosition, Volume};
use ogee_common::limits::REQUEST_BYTES_MAX;
use ogee_common::name::{VolumePath, check_name};
use ogee_common::size::ByteLen;
use ogee_host::open::release;
use ogee_os::signals::StopSignals;
use ogee_proto::mds as m;
use std::fs::File;
use std::io::{BufReader, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use tokio::sync::mpsc;

const READING: &str = "read the diff";
const WRITES_IN_FLIGHT: usize = 16;

#[derive(Debug)]
enum DiffChange {
    Data { offset: u64, data: Bytes },
    Zeros { offset: u64, len: u64 },
}

impl DiffChange {
    /// The change restricted to `part` of its range.
    fn part(&self, part: Range<u64>) -> Self {
        match self {
            Self::Data { offset, data } => {
                Self::Data { offset: part.start, data: data.slice(within(*offset, &part)) }
            }
            Self::Zeros { .. } => Self::Zeros { offset: part.start, len: part.end - part.start },
        }
    }

    fn range(&self) -> Range<u64> {
        match self {
            Self::Data { offset, data } => *offset..offset + data.len() as u64,
            Self::Zeros { offset, len } => *offset..offset + len,
        }
    }
}

/// Where `range` lies in a buffer that begins at `start`.
fn within(start: u64, range: &Range<u64>) -> Range<usize> {
    let index = |at: u64| usize::try_from(at - start).expect("it lies in the buffer");
    index(range.start)..index(range.end)
}

/// The sectors that `range` touches, in bytes.
fn whole_sectors(range: &Range<u64>, device: &impl BlockDevice) -> Range<u64> {
    let sector = u64::from(device.info().sector_bytes);
    range.start / sector * sector..range.end.next_multiple_of(sector)
}

/// A diff whose header has been read.
pub struct Difference {
    /// Where the diff starts and ends.
    pub header: DiffHeader,
    reader: DiffReader<Box<dyn Read + Send>>,
}

impl Difference {
    /// Reads the header from a file, or from standard input if `file` is `-`.
    pub async fn open(file: PathBuf, signals: &mut StopSignals) -> Result<Self> {
        unless_stopped(signals, blocking(READING, move || open(&file))).await
    }

    /// Applies the diff and returns the bytes of data written. With `rollback`, first rolls the
    /// volume back to the start snapshot. `quiet` hides the progress bar.
    pub async fn apply(
        self,
        cluster: &Cluster,
        volume: &VolumePath,
        rollback: bool,
        signals: &mut StopSignals,
        quiet: bool,
    ) -> Result<u64> {
        let header = self.header.clone();
        let volume = &find(cluster, volume, &header).await?;
        let since = check(cluster, volume, &header).await?;
        if rollback {
            roll_back(cluster, volume, &header).await?;
        }
        let device = open_to_write(cluster, &volume.id).await?;
        let fits =
            unless_stopped(signals, check_content(cluster, volume, &device, since, &header)).await;
        if let Err(e) = fits {
            // Nothing was written, so no rollback is needed.
            release(&device).await;
            return Err(e);
        }
        let progress = Progress::new("import-diff", header.size_bytes, quiet);
        let applied = write_then_snapshot(
            write_difference(&device, self, &progress),
            signals.wait(),
            take_snapshot(cluster, volume, header.to.as_deref()),
        );
        let applied = applied.await;
        progress.finish();
        let closed = close_volume(&device).await;
        let data_bytes = match applied {
            Ok(data_bytes) => data_bytes,
            Err(ApplyFailure::Data(e)) => return Err(undo(cluster, volume, &header, e).await),
            Err(ApplyFailure::Snapshot(e)) => return Err(left_there(volume, &header, e)),
        };
        closed?;
        Ok(data_bytes)
    }
}

/// Reads the header. Blocks.
fn open(path: &Path) -> Result<Difference> {
    let file: Box<dyn Read + Send> = if path == Path::new("-") {
        Box::new(BufReader::new(std::io::stdin()))
    } else {
        Box::new(BufReader::new(File::open(path).on_file("open", path)?))
    };
    let (mut header, reader) = DiffReader::open(file).or_failure(READING)?;
    for name in header.from.iter_mut().chain(&mut header.to) {
        // RBD allows more characters than Ogee, such as the colons of a time of day.
        *name = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "-");
        check_name(name).or_usage(format!("its snapshot {name:?}"))?;
    }
    Ok(Difference { header, reader })
}

async fn find(cluster: &Cluster, volume: &VolumePath, header: &DiffHeader) -> Result<FoundVolume> {
    match stat(cluster.mds(), volume).await {
        Err(e) if e.kind() == ErrorKind::NotFound && header.from.is_none() => {
            let size = header.size_bytes;
            Err(e.followed_by(&format!("create it: ogee volume create {volume} --size {size}B")))
        }
        found => Ok((&found?).into()),
    }
}

/// Checks that the start snapshot exists and the end snapshot does not. Returns the start position.
async fn check(
    cluster: &Cluster,
    volume: &FoundVolume,
    header: &DiffHeader,
) -> Result<Option<SnapshotPosition>> {
    let known = find_snapshot(cluster, &volume.id, header.to.as_deref().unwrap_or_default()).await;
    if let (Some(_), Some(to)) = (known?, &header.to) {
        return Err(fail::conflict(format!(
            "{volume}@{to} exists. If `ogee volume verify --sha256 {volume}@{to}` prints what it prints for this \
            snapshot at the source, the diff was applied before and all is done. Otherwise: \
            ogee snapshot rm {volume}@{to}, and repeat this with --rollback"
        )));
    }
    let Some(from) = &header.from else { return Ok(None) };
    let snapshot = find_snapshot(cluster, &volume.id, from).await?.ok_or_else(|| {
        fail::not_found(format!(
            "the diff starts from the snapshot {from}, which {volume} does not have; \
            first apply the one that ends there"
        ))
    })?;
    Ok(Some(position_of(&snapshot)))
}

async fn roll_back(cluster: &Cluster, volume: &FoundVolume, header: &DiffHeader) -> Result<()> {
    let Some(snapshot) = header.from.clone() else {
        let text = "the diff starts from an empty disk, so there is nothing to roll back to; \
            apply it to a new volume";
        return Err(fail::usage(text));
    };
    let path = volume.id.to_string();
    let action = format!("roll back to {volume}@{snapshot}");
    let request = m::RollbackVolumeRequest { path, snapshot, detach: false };
    cluster.mds().rollback_volume(request).await.map(drop).context(&action)
}

/// Checks that the volume is unchanged after `since`, and grows it if needed. Our attach keeps
/// other writers out.
async fn check_content(
    cluster: &Cluster,
    volume: &FoundVolume,
    device: &Volume,
    since: Option<SnapshotPosition>,
    header: &DiffHeader,
) -> Result<()> {
    let size = device.info().size_bytes;
    let conflict = |text| Err(fail::conflict(text));
    if since.is_some_and(|since| device.attach_info().is_salvaged(since)) {
        return conflict(format!(
            "the snapshots of {volume} may have changed in a salvage or a recovery; \
            export without --since, and apply that to a new volume"
        ));
    }
    let mut walk = ExtentWalk::new(device, since);
    while let Some(extent) = walk.next(u64::MAX).await.map_err(io_failed)? {
        match &header.from {
            Some(from) if extent.changed => {
                return conflict(format!(
                    "{volume} was written to since {from}; to discard those writes, add --rollback"
                ));
            }
            None if extent.kind != ExtentKind::Hole => {
                return conflict(format!(
                    "the diff starts from an empty disk, and {volume} is not empty; \
                    apply it to a new volume"
                ));
            }
            _ => {}
        }
    }
    let sector = device.info().sector_bytes.into();
    let needed = header.size_bytes.checked_next_multiple_of(sector).unwrap_or(u64::MAX);
    if size > needed {
        let has = ByteLen(size);
        let needs = ByteLen(header.size_bytes);
        let to = header.to.as_deref().unwrap_or("SNAPSHOT");
        return conflict(format!(
            "{volume} has {has}, more than the {needs} of the diff, and a volume cannot shrink; \
            instead of this diff and the later ones, import the whole image each time: rbd export \
            IMAGE@SNAPSHOT - | ogee image import - {volume} --update --format raw --size {}B && ogee \
            snapshot create {volume}@{to}",
            header.size_bytes
        ));
    }
    if size < needed {
        grow_volume(cluster, device, needed).await?;
    }
    Ok(())
}

/// The step in which applying the diff failed.
#[derive(Debug)]
enum ApplyFailure {
    /// The data may be partially written.
    Data(CliError),
    /// All data is written; the snapshot may or may not exist.
    Snapshot(CliError),
}

/// Runs `write`, then `snapshot`. `stop` cancels `write`, but never `snapshot`.
async fn write_then_snapshot<T>(
    write: impl Future<Output = Result<T>>,
    stop: impl Future<Output = ()>,
    snapshot: impl Future<Output = Result<()>>,
) -> Result<T, ApplyFailure> {
    let written = tokio::select! {
        written = write => written,
        () = stop => Err(fail::interrupted()),
    };
    let written = written.map_err(ApplyFailure::Data)?;
    snapshot.await.map_err(ApplyFailure::Snapshot)?;
    Ok(written)
}

/// Writes all changes and flushes; returns the bytes of data.
async fn write_difference(
    device: &Volume,
    difference: Difference,
    progress: &Progress,
) -> Result<u64> {
    let (sender, receiver) = mpsc::channel(WRITES_IN_FLIGHT);
    let reading = tokio::task::spawn_blocking(move || read_all(difference.reader, &sender));
    // After a write error, do not join the reader: it may be blocked on input.
    let data_bytes = write_all(device, receiver, progress).await?;
    reading.await.or_failure(READING)?.or_failure(READING)?;
    device.flush().await.map_err(io_failed)?;
    Ok(data_bytes)
}

async fn take_snapshot(cluster: &Cluster, volume: &FoundVolume, name: Option<&str>) -> Result<()> {
    let Some(name) = name else { return Ok(()) };
    let request = m::CreateSnapshotRequest { path: volume.id.to_string(), name: name.to_owned() };
    let made = cluster.mds().create_snapshot(request).await;
    made.map(drop).context(format!("create snapshot {volume}@{name}"))
}

/// Reads all changes, cut into requests. Blocks.
fn read_all(
    mut reader: DiffReader<Box<dyn Read + Send>>,
    sender: &mpsc::Sender<DiffChange>,
) -> Result<(), DiffError> {
    while let Some(range) = reader.next()? {
        match range {
            DiffRange::Zeros { offset, len } => {
                if sender.blocking_send(DiffChange::Zeros { offset, len }).is_err() {
                    return Ok(());
                }
            }
            DiffRange::Data { offset: start, len } => {
                for offset in (start..start + len).step_by(REQUEST_BYTES_MAX as usize) {
                    let left = u32::try_from(start + len - offset).unwrap_or(u32::MAX);
                    let data = Bytes::from(reader.data(left.min(REQUEST_BYTES_MAX) as usize)?);
                    if sender.blocking_send(DiffChange::Data { offset, data }).is_err() {
                        return Ok(());
                    }
                }
            }
        }
    }
    Ok(())
}

/// Writes changes concurrently while sectors ascend. A change in the same or an earlier sector
/// first waits for all writes in flight.
async fn write_all<D: BlockDevice>(
    device: &D,
    mut changes: mpsc::Receiver<DiffChange>,
    progress: &Progress,
) -> Result<u64> {
    let mut writing = FuturesUnordered::new();
    let mut data_bytes = 0;
    let mut reached = 0;
    loop {
        let change = tokio::select! {
            Some(written) = writing.next() => {
                data_bytes += written?;
                continue;
            }
            change = changes.recv(), if writing.len() < WRITES_IN_FLIGHT => change,
        };
        let Some(change) = change else { break };
        let range = whole_sectors(&change.range(), device);
        while range.start < reached
            && let Some(written) = writing.next().await
        {
            data_bytes += written?;
        }
        progress.advance(range.end.saturating_sub(reached));
        reached = reached.max(range.end);
        writing.push(write(device, change));
    }
    while let Some(written) = writing.next().await {
        data_bytes += written?;
    }
    Ok(data_bytes)
}

/// Applies one change. RBD has no sector size, so a change may begin and end at any byte.
async fn write<D: BlockDevice>(device: &D, change: DiffChange) -> Result<u64> {
    let sector = u64::from(device.info().sector_bytes);
    let Range { start, end } = change.range();
    let first = start.next_multiple_of(sector).min(end);
    let last = (end / sector * sector).max(first);
    for edge in [start..first, last..end].into_iter().filter(|edge| !edge.is_empty()) {
        patch_sector(device, change.part(edge)).await?;
    }
    let written = match change.part(first..last) {
        _ if first == last => Ok(()),
        DiffChange::Data { offset, data } => device.write(offset, data).await,
        DiffChange::Zeros { offset, len } => device.discard(offset, len).await,
    };
    written.map_err(io_failed)?;
    Ok(if matches!(change, DiffChange::Data { .. }) { end - start } else { 0 })
}

/// Applies a change that lies within one sector.
async fn patch_sector<D: BlockDevice>(device: &D, change: DiffChange) -> Result<()> {
    let start = whole_sectors(&change.range(), device).start;
    let old = device.read(start, device.info().sector_bytes).await;
    let mut sector = old.map_err(io_failed)?.to_vec();
    let place = &mut sector[within(start, &change.range())];
    match change {
        DiffChange::Data { data, .. } => place.copy_from_slice(&data),
        DiffChange::Zeros { .. } => place.fill(0),
    }
    device.write(start, sector.into()).await.map_err(io_failed)
}

/// Rolls back if possible, and returns `why` with a note on the volume's state.
async fn undo(
    cluster: &Cluster,
    volume: &FoundVolume,
    header: &DiffHeader,
    why: CliError,
) -> CliError {
    // Without a start snapshot, `roll_back` fails and does nothing.
    match roll_back(cluster, volume, header).await {
        Ok(()) => why.followed_by(&format!("{volume} is unchanged")),
        Err(_) => left_there(volume, header, why),
    }
}

/// Adds advice for a volume that was not rolled back.
fn left_there(volume: &FoundVolume, header: &DiffHeader, why: CliError) -> CliError {
    let advice = match header.from {
        Some(_) => "the diff is partly applied; repeat this with --rollback".to_owned(),
        None => format!(
            "{volume} is incomplete; delete it (ogee volume rm {volume}) \
            and create a new one"
        ),
    };
    why.followed_by(&advice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_client::MemoryDevice;

    #[tokio::test]
    async fn a_later_record_wins_over_an_earlier_one() {
        let device = MemoryDevice::with_data(vec![9; 64 << 10], false);
        let (sender, receiver) = mpsc::channel(WRITES_IN_FLIGHT);
        let data = |offset, byte| DiffChange::Data { offset, data: Bytes::from(vec![byte; 4096]) };
        let zeros = DiffChange::Zeros { offset: 4096, len: 8192 };
        for change in [data(0, 1), data(4096, 2), data(0, 3), zeros] {
            sender.send(change).await.expect("taken");
        }
        drop(sender);
        let quiet = Progress::new("test", 0, true);
        let written = write_all(&device, receiver, &quiet).await.expect("written");
        let bytes = device.read(0, 16_384).await.expect("read").to_vec();
        assert_eq!(written, 3 * 4096);
        assert!(bytes[..4096] == [3; 4096] && bytes[4096..12_288] == [0; 8192]);
        assert!(bytes[12_288..] == [9; 4096]);
    }

    #[tokio::test]
    async fn ranges_may_begin_and_end_within_sectors() {
        use rand::{RngExt, SeedableRng};
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        for sector_bytes in [512, 4096] {
            let mut model = vec![0; 32 << 10];
            let device = MemoryDevice::with_sectors(model.len(), sector_bytes);
            for byte in (0..=u8::MAX).map(|n| if n % 3 == 0 { 0 } else { n }) {
                let at = rng.random_range(0..16 << 10);
                let len = rng.random_range(0..16_usize << 10) >> rng.random_range(0..12);
                let offset = at as u64;
                let data: Bytes = (0..len).map(|_| byte & rng.random::<u8>()).collect();
                model[at..at + len].copy_from_slice(&data);
                let change = match byte {
                    0 => DiffChange::Zeros { offset, len: len as u64 },
                    _ => DiffChange::Data { offset, data },
                };
                write(&device, change).await.expect("written");
                assert!(device.read(0, 32 << 10).await.expect("read").to_vec() == model);
            }
        }
    }

    #[tokio::test]
    async fn a_stop_does_not_leave_a_snapshot_that_was_asked_for() {
        let stop = tokio::sync::Notify::new();
        let taken = std::cell::Cell::new(false);
        let snapshot = async {
            stop.notify_one();
            tokio::task::yield_now().await;
            taken.set(true);
            Ok(())
        };
        let done = write_then_snapshot(async { Ok(7) }, stop.notified(), snapshot).await;
        assert!(matches!(done, Ok(7)) && taken.get());
        let stopped =
            write_then_snapshot(std::future::pending::<Result<u64, _>>(), async {}, async {
                panic!("took a snapshot of incomplete data")
            });
        assert!(matches!(stopped.await, Err(ApplyFailure::Data(_))));
    }
}
