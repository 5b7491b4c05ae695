//! Get Features and Set Features (NVMe Base Specification 2.0, sections 5.15 and 5.27).
//!
//! A host can change only what has an effect here, and can save nothing. The keep-alive timer is a
//! feature too, but the controller that owns the timer answers for it.

use super::events::Notice;
use super::{View, check_buffer};
use crate::wire::{Sqe, Status};

const ARBITRATION: u8 = 0x01;
const POWER_MANAGEMENT: u8 = 0x02;
const ERROR_RECOVERY: u8 = 0x05;
const QUEUE_COUNT: u8 = 0x07;
const WRITE_ATOMICITY: u8 = 0x0a;
const EVENT_CONFIGURATION: u8 = 0x0b;
const KEEP_ALIVE_TIMER: u8 = 0x0f;

const NOT_SAVEABLE: Status = Status(0x10d).do_not_retry();
const NOT_CHANGEABLE: Status = Status(0x10e).do_not_retry();

/// The ids of a controller's features.
pub(super) fn supported(view: &View<'_>) -> &'static [u8] {
    match view {
        View::Discovery(_) => &[EVENT_CONFIGURATION, KEEP_ALIVE_TIMER],
        View::Subsystem(_) => &[
            ARBITRATION,
            POWER_MANAGEMENT,
            ERROR_RECOVERY,
            QUEUE_COUNT,
            WRITE_ATOMICITY,
            EVENT_CONFIGURATION,
            KEEP_ALIVE_TIMER,
        ],
    }
}

#[derive(Debug)]
pub(super) struct Features {
    io_queues: u16,
    enabled_events: u32,
}

impl Features {
    pub(super) fn new(io_queues_max: u16) -> Self {
        Self { io_queues: io_queues_max.max(1), enabled_events: 0 }
    }

    pub(super) fn io_queues(&self) -> u16 {
        self.io_queues
    }

    pub(super) fn enabled_events(&self) -> u32 {
        self.enabled_events
    }

    pub(super) fn get(&self, sqe: &Sqe, view: &View<'_>) -> Result<u32, Status> {
        // Refuse the Select field, because our Identify data does not advertise default or saved
        // values.
        const SELECT: u32 = 0b111 << 8;
        if sqe.dword(10) & SELECT != 0 {
            return Err(Status::INVALID_FIELD);
        }
        self.current(sqe, view)
    }

    pub(super) fn set(&mut self, sqe: &Sqe, view: &View<'_>) -> Result<u32, Status> {
        const SAVE: u32 = 1 << 31;
        // The event bits for SMART warnings. A host may always enable them, although we never send
        // such events.
        const HEALTH_WARNINGS: u32 = 0xff;
        let current = self.current(sqe, view)?;
        if sqe.dword(10) & SAVE != 0 {
            return Err(NOT_SAVEABLE);
        }
        let wanted = sqe.dword(11);
        match feature_id(sqe) {
            QUEUE_COUNT if [sqe.u16_at(44), sqe.u16_at(46)].contains(&u16::MAX) => {
                Err(Status::INVALID_FIELD)
            }
            // Ignore the requested number of queues and answer with ours, which the specification
            // allows.
            QUEUE_COUNT => Ok(current),
            EVENT_CONFIGURATION => {
                self.enabled_events = wanted & (Notice::supported(view) | HEALTH_WARNINGS);
                Ok(0)
            }
            _ if wanted == current => Ok(0),
            _ => Err(NOT_CHANGEABLE),
        }
    }

    fn current(&self, sqe: &Sqe, view: &View<'_>) -> Result<u32, Status> {
        const NO_BURST_LIMIT: u32 = 0b111;
        let value = match feature_id(sqe) {
            id if !supported(view).contains(&id) => return Err(Status::INVALID_FIELD),
            ARBITRATION => NO_BURST_LIMIT,
            POWER_MANAGEMENT | ERROR_RECOVERY | WRITE_ATOMICITY => 0,
            // Submission queues and completion queues, each counted from 0.
            QUEUE_COUNT => u32::from(self.io_queues - 1) * 0x1_0001,
            EVENT_CONFIGURATION => self.enabled_events,
            _ => return Err(Status::INVALID_FIELD),
        };
        check_buffer(sqe, 0)?;
        Ok(value)
    }
}

fn feature_id(sqe: &Sqe) -> u8 {
    sqe.dword(10).to_le_bytes()[0]
}
