//! Get Log Page (NVMe Base Specification 2.0, section 5.16). Comments give the fields' names there.
//!
//! A host may read any part of a page. Beyond its end it gets zeros.

use super::events::{Events, Notice};
use super::{
    ALL_NAMESPACES, ANA_GROUP, DiscoveryEntry, EVENT_REQUEST, Fields, GET_FEATURES, GET_LOG_PAGE,
    IDENTIFY, SET_FEATURES, SubsystemView, Totals, View, check_buffer, features, identify,
};
use crate::limits::QUEUE_ENTRIES_MAX;
use crate::wire::{Sqe, Status};

const LOGS: u8 = 0x00;
const ERRORS: u8 = 0x01;
const SMART: u8 = 0x02;
const FIRMWARE_SLOTS: u8 = 0x03;
pub(super) const CHANGED_NAMESPACES: u8 = 0x04;
const COMMANDS: u8 = 0x05;
pub(super) const ANA: u8 = 0x0c;
const FEATURES: u8 = 0x12;
pub(super) const DISCOVERY: u8 = 0x70;

const INVALID_LOG_PAGE: Status = Status(0x109).do_not_retry();

/// The size in bytes of the discovery log's header, and of each of its entries.
const RECORD_BYTES: usize = 1024;

fn supported(view: &View<'_>) -> &'static [u8] {
    match view {
        View::Discovery(_) => &[LOGS, COMMANDS, FEATURES, DISCOVERY],
        View::Subsystem(_) => {
            &[LOGS, ERRORS, SMART, FIRMWARE_SLOTS, CHANGED_NAMESPACES, COMMANDS, ANA, FEATURES]
        }
    }
}

pub(super) fn read(sqe: &Sqe, view: &View<'_>, events: &mut Events) -> Result<Vec<u8>, Status> {
    const RETAIN_EVENT: u8 = 1 << 7;
    const GROUPS_ONLY: u8 = 1;
    const OFFSET_IS_INDEX: u32 = 1 << 23;
    let [log, flags, ..] = sqe.dword(10).to_le_bytes();
    let dwords = (u64::from(sqe.u16_at(44)) << 16 | u64::from(sqe.u16_at(42))) + 1;
    let len = check_buffer(sqe, 4 * dwords)?;
    let mut offset = usize::try_from(sqe.u64_at(48)).map_err(|_| Status::INVALID_FIELD)?;
    if !offset.is_multiple_of(4) || sqe.dword(14) & OFFSET_IS_INDEX != 0 {
        return Err(Status::INVALID_FIELD);
    }
    let page = match (log, view) {
        (LOGS, _) => table(supported(view)),
        (FEATURES, _) => table(features::supported(view)),
        (COMMANDS, _) => commands(view),
        // We never record errors in the Error Information log, so it has a single empty entry.
        (ERRORS, View::Subsystem(_)) => vec![0; 64],
        (SMART, View::Subsystem(subsystem)) => match sqe.nsid() {
            id if [0, subsystem.namespace_id, ALL_NAMESPACES].contains(&id) => {
                smart(&subsystem.totals)
            }
            _ => return Err(Status::INVALID_NAMESPACE),
        },
        (FIRMWARE_SLOTS, View::Subsystem(_)) => firmware_slots(),
        (CHANGED_NAMESPACES, View::Subsystem(subsystem)) => changed_namespaces(subsystem, events),
        (ANA, View::Subsystem(subsystem)) => {
            ana(subsystem, events.generation(Notice::AnaState), flags & GROUPS_ONLY != 0)
        }
        (DISCOVERY, View::Discovery(entries)) => {
            // The discovery log can be megabytes long, and hosts read it in small pieces. So build
            // only the records that this command asks for.
            let first = (offset / RECORD_BYTES).min(entries.len());
            offset -= first * RECORD_BYTES;
            let records = (first..=entries.len()).take(len / RECORD_BYTES + 2).map(|n| match n {
                0 => discovery_header(entries.len(), events.generation(Notice::Discovery)),
                _ => discovery_entry(&entries[n - 1]),
            });
            // The log may have shrunk since the host read its header. The host will notice the new
            // generation and begin again, whereas an error would end its command.
            let part = records.collect::<Vec<_>>().concat();
            offset = offset.min(part.len());
            part
        }
        _ => return Err(INVALID_LOG_PAGE),
    };
    let mut data = page.get(offset..).ok_or(Status::INVALID_FIELD)?.to_vec();
    data.resize(len, 0);
    if flags & RETAIN_EVENT == 0 {
        events.clear(log);
    }
    Ok(data)
}

/// A dword for each of 256 ids, whose lowest bit says "supported".
fn table(ids: &[u8]) -> Vec<u8> {
    let mut page = vec![0; 1024];
    for &id in ids {
        page[4 * usize::from(id)] = 1;
    }
    page
}

fn commands(view: &View<'_>) -> Vec<u8> {
    const ABORT: u8 = 0x08;
    const KEEP_ALIVE: u8 = 0x18;
    const CHANGES_DATA: u8 = 0b10;
    let mut page = table(&[
        GET_LOG_PAGE,
        IDENTIFY,
        ABORT,
        SET_FEATURES,
        GET_FEATURES,
        EVENT_REQUEST,
        KEEP_ALIVE,
    ]);
    if let View::Subsystem(_) = view {
        let mut io = table(&[0x00, 0x02]); // Flush, Read
        // Write, Write Zeroes, Dataset Management
        for opcode in [0x01, 0x08, 0x09] {
            io[4 * opcode] = 1 | CHANGES_DATA;
        }
        page.extend(io);
    }
    page.resize(4096, 0);
    page
}

fn smart(totals: &Totals) -> Vec<u8> {
    const DATA_UNIT_BYTES: u64 = 512_000;
    let mut page = vec![0; 512];
    // Report 100 % available spare, because monitoring tools would treat 0 as a worn-out drive.
    page[3] = 100;
    page.set_u64(32, totals.read_bytes.div_ceil(DATA_UNIT_BYTES));
    page.set_u64(48, totals.written_bytes.div_ceil(DATA_UNIT_BYTES));
    page.set_u64(64, totals.reads);
    page.set_u64(80, totals.writes);
    page
}

fn firmware_slots() -> Vec<u8> {
    let mut page = vec![0; 512];
    page[0] = 1; // AFI
    page.set_text(8, 8, identify::FIRMWARE); // FRS1
    page
}

fn changed_namespaces(subsystem: &SubsystemView<'_>, events: &Events) -> Vec<u8> {
    let mut page = vec![0; 4096];
    if events.has_changed(Notice::Namespace) {
        page.set_u32(0, subsystem.namespace_id);
    }
    page
}

fn ana(subsystem: &SubsystemView<'_>, generation: u64, groups_only: bool) -> Vec<u8> {
    const OPTIMIZED: u8 = 1;
    const INACCESSIBLE: u8 = 3;
    let mut page = vec![0; 52];
    page.set_u64(0, generation - 1); // the log's change count, which begins at 0
    page.set_u16(8, 1); // groups
    page.set_u32(16, ANA_GROUP);
    page.set_u64(24, generation); // the group's, which begins at 1
    page[32] = if subsystem.accessible { OPTIMIZED } else { INACCESSIBLE };
    if !groups_only {
        page.set_u32(20, 1); // namespaces
        page.set_u32(48, subsystem.namespace_id);
    }
    page
}

fn discovery_header(entries: usize, generation: u64) -> Vec<u8> {
    let mut record = vec![0; RECORD_BYTES];
    record.set_u64(0, generation); // GENCTR
    record.set_u64(8, entries as u64); // NUMREC
    record
}

fn discovery_entry(entry: &DiscoveryEntry) -> Vec<u8> {
    let ip = entry.address.ip().to_canonical();
    let mut record = vec![0; RECORD_BYTES];
    record[0] = 3; // TRTYPE: TCP
    record[1] = if ip.is_ipv4() { 1 } else { 2 }; // ADRFAM
    record[2] = 2; // SUBTYPE: a subsystem with namespaces
    record.set_u16(4, entry.port_id); // PORTID
    record.set_u16(6, 0xffff); // CNTLID: each connect makes a new controller
    record.set_u16(8, QUEUE_ENTRIES_MAX); // ASQSZ
    record.set_text(32, 32, &entry.address.port().to_string()); // TRSVCID
    record.set(256, entry.nqn.as_str().as_bytes()); // SUBNQN
    record.set_text(512, 256, &ip.to_string()); // TRADDR
    record
}
