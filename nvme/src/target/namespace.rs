//! Checks IO commands and runs them on the device (NVM Command Set Specification 1.0, section 3).
//!
//! Invariants: a command that is refused as invalid changes nothing. Every completed write is
//! durable, so FUA (Force Unit Access) needs no work. If a retry or another gateway might succeed,
//! the command fails with a path-related status, because Linux retries any other status six times
//! without a pause and then fails the IO.

use super::subsystem::{Holder, IoCount, SharedSubsystem};
use crate::limits::DISCARD_RANGES_MAX;
use crate::wire::{Sqe, Status, field};
use bytes::Bytes;
use ogee_client::{AnyDevice, BlockDevice, IoError, IoErrorKind, ReadData};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::watch;

const FLUSH: u8 = 0x00;
const WRITE: u8 = 0x01;
const READ: u8 = 0x02;
const WRITE_ZEROES: u8 = 0x08;
const DATASET_MANAGEMENT: u8 = 0x09;

const ALL_NAMESPACES: u32 = u32::MAX;
const DEALLOCATE: u32 = 1 << 2;
const RANGE_BYTES: usize = 16;

/// A valid IO command. Ranges are in bytes.
#[derive(Debug, Clone)]
pub(super) enum IoCommand {
    Flush,
    Read {
        offset: u64,
        len: u32,
    },
    Write(Range<u64>),
    WriteZeroes(Range<u64>),
    /// A Dataset Management command. The value is the number of ranges in its data to discard.
    Discard(usize),
}

/// One queue's access to the device during one ownership period.
pub(super) struct Namespace<'a> {
    subsystem: &'a SharedSubsystem,
    pub(super) holder: Holder,
    id: u32,
    /// A handle to the device for this queue's thread.
    device: AnyDevice,
    device_bytes: watch::Receiver<u64>,
    sector_bytes: u64,
    read_only: bool,
}

impl<'a> Namespace<'a> {
    pub(super) fn open(subsystem: &'a SharedSubsystem, holder: Holder, id: u32) -> Self {
        let device = holder.for_thread();
        let device_bytes = device.resized();
        let config = &subsystem.state.lock().config;
        let sector_bytes = config.sector_bytes.into();
        Self {
            subsystem,
            holder,
            id,
            device,
            device_bytes,
            sector_bytes,
            read_only: config.read_only,
        }
    }

    /// Parses and validates a command. Its data and the device size are checked when it runs.
    pub(super) fn parse(&self, sqe: &Sqe) -> Result<IoCommand, Status> {
        let range = || self.range(sqe.u64_at(40), u32::from(sqe.u16_at(48)) + 1);
        let len = sqe.data_len();
        let (command, is_len_right) = match sqe.opcode() {
            FLUSH => (IoCommand::Flush, len == 0),
            opcode @ (READ | WRITE) => {
                let range = range()?;
                let is_len_right = range.end - range.start == u64::from(len);
                let read = IoCommand::Read { offset: range.start, len };
                (if opcode == READ { read } else { IoCommand::Write(range) }, is_len_right)
            }
            WRITE_ZEROES => (IoCommand::WriteZeroes(range()?), len == 0),
            DATASET_MANAGEMENT => {
                let ranges = usize::from(sqe.0[40]) + 1;
                // The other attributes are only hints.
                let discarded = if sqe.dword(11) & DEALLOCATE == 0 { 0 } else { ranges };
                (IoCommand::Discard(discarded), len as usize >= ranges * RANGE_BYTES)
            }
            _ => return Err(Status::INVALID_OPCODE),
        };
        match (sqe.nsid(), &command) {
            _ if !is_len_right => Err(Status::INVALID_SGL_LENGTH),
            (ALL_NAMESPACES, IoCommand::Flush) => Ok(command),
            (id, _) if id != self.id => Err(Status::INVALID_NAMESPACE),
            (_, IoCommand::Flush | IoCommand::Read { .. }) => Ok(command),
            _ if self.read_only => Err(Status::WRITE_PROTECTED),
            _ => Ok(command),
        }
    }

    fn range(&self, first: u64, sectors: u32) -> Result<Range<u64>, Status> {
        let end = first.checked_add(sectors.into()).and_then(|n| n.checked_mul(self.sector_bytes));
        end.map(|end| first * self.sector_bytes..end).ok_or(Status::LBA_OUT_OF_RANGE)
    }

    /// Runs a command with its data, and returns what it has read. Dropping the future cancels it.
    pub(super) async fn run(&self, command: IoCommand, data: Bytes) -> Result<ReadData, Status> {
        let changed = match command {
            IoCommand::Read { offset, len } => return self.read(offset, len).await,
            IoCommand::Flush => self.device.flush().await,
            IoCommand::Write(Range { start, end }) => {
                self.check_end(end).await?;
                let written = self.device.write(start, data).await;
                written.inspect(|()| count(&self.subsystem.writes, end - start))
            }
            IoCommand::WriteZeroes(Range { start, end }) => {
                self.check_end(end).await?;
                self.device.write_zeroes(start, end - start).await
            }
            IoCommand::Discard(ranges) => {
                let ranges = self.discarded_ranges(&data[..ranges * RANGE_BYTES])?;
                self.check_end(ranges.iter().map(|range| range.end).max().unwrap_or(0)).await?;
                Box::pin(self.discard(ranges)).await
            }
        };
        changed.map_err(|error| self.failed(&error, Status::WRITE_FAULT))?;
        Ok(ReadData::default())
    }

    async fn read(&self, offset: u64, len: u32) -> Result<ReadData, Status> {
        self.check_end(offset + u64::from(len)).await?;
        let read = self.device.read(offset, len).await;
        let data = read.map_err(|error| self.failed(&error, Status::UNRECOVERED_READ_ERROR))?;
        if data.len() != len as usize {
            tracing::error!(target: "datapath", offset, len, "a read returned the wrong length");
            return Err(Status::INTERNAL_ERROR);
        }
        count(&self.subsystem.reads, len.into());
        Ok(data)
    }

    fn discarded_ranges(&self, list: &[u8]) -> Result<Vec<Range<u64>>, Status> {
        let mut ranges = vec![];
        for entry in list.chunks(RANGE_BYTES) {
            let sectors = u32::from_le_bytes(field(entry, 4));
            let range = self.range(u64::from_le_bytes(field(entry, 8)), sectors)?;
            ranges.extend((sectors > 0).then_some(range));
        }
        Ok(ranges)
    }

    /// Discards the ranges concurrently, in batches of the size that we advise hosts to use, so
    /// that a command within that limit waits in the device's queue only once.
    async fn discard(&self, ranges: Vec<Range<u64>>) -> Result<(), IoError> {
        let discard = |Range { start, end }| self.device.discard(start, end - start);
        for batch in ranges.chunks(DISCARD_RANGES_MAX.into()) {
            let discards: Vec<_> = batch.iter().cloned().map(discard).collect();
            futures_util::future::try_join_all(discards).await?;
        }
        Ok(())
    }

    async fn check_end(&self, end: u64) -> Result<(), Status> {
        if end <= *self.device_bytes.borrow() {
            return Ok(());
        }
        Box::pin(self.await_growth(end)).await
    }

    /// Waits until the device extends to byte `end`, or fails if the volume is smaller. The host
    /// may have learned of a resize before our device handle has.
    async fn await_growth(&self, end: u64) -> Result<(), Status> {
        if end > self.subsystem.check_size().await {
            return Err(Status::LBA_OUT_OF_RANGE);
        }
        let has_grown = self.device_bytes.clone().wait_for(|size| end <= *size).await.is_ok();
        if has_grown { Ok(()) } else { Err(Status::INTERNAL_PATH_ERROR) }
    }

    /// Maps `error` to an NVMe status. Also ends the ownership period if the device is fenced,
    /// closed or gone.
    fn failed(&self, error: &IoError, media_error: Status) -> Status {
        tracing::debug!(target: "datapath", %error, "an NVMe command failed");
        match error.kind {
            IoErrorKind::InvalidInput => Status::INVALID_FIELD,
            IoErrorKind::ReadOnly => Status::WRITE_PROTECTED,
            IoErrorKind::NoSpace => Status::CAPACITY_EXCEEDED,
            IoErrorKind::TimedOut => Status::INTERNAL_PATH_ERROR,
            IoErrorKind::Corrupt | IoErrorKind::Lost => media_error,
            IoErrorKind::Fenced | IoErrorKind::Closed | IoErrorKind::Gone => {
                let mut state = self.subsystem.state.lock();
                if state.is_current(&self.holder) {
                    state.set_holder(None);
                }
                Status::ANA_INACCESSIBLE
            }
        }
    }
}

fn count(total: &IoCount, bytes: u64) {
    total.commands.fetch_add(1, Relaxed);
    total.bytes.fetch_add(bytes, Relaxed);
}
