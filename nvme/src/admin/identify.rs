//! The data of Identify (NVMe Base Specification 2.0, section 5.17; NVM Command Set Specification
//! 1.0, section 4.1.5). Comments give the fields' names there.
//!
//! Invariant: all gateways describe one export alike, apart from the controller's id and version,
//! and the namespace's use. Otherwise a host would not recognise the gateways as paths to the same
//! disk.

use super::events::{Notice, REQUESTS_MAX};
use super::{ALL_NAMESPACES, ANA_GROUP, Fields, SubsystemView, VERSION, View, check_buffer};
use crate::limits::{
    CAPSULE_DATA_BYTES_MAX, DISCARD_RANGE_BYTES_MAX, DISCARD_RANGES_MAX, KEEP_ALIVE_GRANULARITY,
    QUEUE_ENTRIES_MAX, TRANSFER_BYTES_MAX, WRITE_ZEROES_BYTES_MAX,
};
use crate::wire::{Sqe, Status};
use ogee_common::limits::PAGE_BYTES;
use ogee_common::nvme::DISCOVERY_NQN;

// The values of CNS.
const NAMESPACE: u8 = 0x00;
const CONTROLLER: u8 = 0x01;
const NAMESPACE_LIST: u8 = 0x02;
const NAMESPACE_NAMES: u8 = 0x03;
const NVM_NAMESPACE: u8 = 0x05;
const NVM_CONTROLLER: u8 = 0x06;
const NVM_NAMESPACE_LIST: u8 = 0x07;
const INDEPENDENT_NAMESPACE: u8 = 0x08;

/// The unit of MDTS and WZSL, because CAP.MPSMIN is 0.
const MEMORY_PAGE_BYTES: u32 = 4096;
/// The NMIC bit which says that several controllers share the namespace. Without it, Linux does not
/// use multipath: it adds no second path, and fails an IO after six tries.
const SHARED_NAMESPACE: u8 = 1;

pub(super) const FIRMWARE: &str = env!("CARGO_PKG_VERSION");

// Write Zeroes has a 16-bit sector count. Linux relies on our advertised limit to keep its requests
// within that, so the limit must not exceed 65,536 sectors.
const _: () = assert!(WRITE_ZEROES_BYTES_MAX <= 512 << 16);

pub(super) fn read(sqe: &Sqe, view: &View<'_>, controller_id: u16) -> Result<Vec<u8>, Status> {
    let mut data = vec![0; check_buffer(sqe, 4096)?];
    let [cns, ..] = sqe.dword(10).to_le_bytes();
    let [.., command_set] = sqe.dword(11).to_le_bytes();
    if cns == CONTROLLER {
        controller(&mut data, view, controller_id);
        return Ok(data);
    }
    let View::Subsystem(subsystem) = view else { return Err(Status::INVALID_FIELD) };
    match cns {
        NVM_NAMESPACE | NVM_CONTROLLER | NVM_NAMESPACE_LIST if command_set != 0 => {
            return Err(Status::INVALID_FIELD);
        }
        NAMESPACE | NAMESPACE_NAMES | NVM_NAMESPACE | INDEPENDENT_NAMESPACE
            if sqe.nsid() != subsystem.namespace_id =>
        {
            return Err(Status::INVALID_NAMESPACE);
        }
        NAMESPACE => namespace(&mut data, subsystem),
        // List the namespace ids that are greater than the one in the command.
        NAMESPACE_LIST | NVM_NAMESPACE_LIST => match sqe.nsid() {
            id if id < subsystem.namespace_id => data.set_u32(0, subsystem.namespace_id),
            id if id >= ALL_NAMESPACES - 1 => return Err(Status::INVALID_NAMESPACE),
            _ => {}
        },
        NAMESPACE_NAMES => {
            data.set(0, &[3, 16]); // NIDT, NIDL: a UUID
            data.set(4, &subsystem.uuid);
            data.set(20, &[4, 1]); // the command set, which is 0
        }
        // This structure only describes protection information, which we lack, so it stays all
        // zeros.
        NVM_NAMESPACE => {}
        NVM_CONTROLLER => {
            data[1] = log2(WRITE_ZEROES_BYTES_MAX / MEMORY_PAGE_BYTES); // WZSL
            data[3] = DISCARD_RANGES_MAX; // DMRL
            let range = DISCARD_RANGE_BYTES_MAX / subsystem.sector_bytes;
            data.set_u32(4, range); // DMRSL
            data.set_u64(8, u64::from(range) * u64::from(DISCARD_RANGES_MAX)); // DMSL
        }
        INDEPENDENT_NAMESPACE => {
            data[1] = SHARED_NAMESPACE;
            data.set_u32(4, ANA_GROUP); // ANAGRPID
            data[8] = subsystem.read_only.into(); // NSATTR
            // NSTAT: ready, also on a passive gateway. Linux skips a namespace that is not.
            data[14] = 1;
        }
        _ => return Err(Status::INVALID_FIELD),
    }
    Ok(data)
}

fn log2(power_of_two: u32) -> u8 {
    u8::try_from(power_of_two.ilog2()).expect("it is below 32")
}

fn controller(data: &mut [u8], view: &View<'_>, id: u16) {
    data.set_text(24, 40, "Ogee"); // MN, which packaging/udev/70-ogee-nvme.rules matches
    data.set_text(64, 8, FIRMWARE); // FR
    data[77] = log2(TRANSFER_BYTES_MAX / MEMORY_PAGE_BYTES); // MDTS
    data.set_u16(78, id); // CNTLID
    data.set_u32(80, VERSION); // VER
    data.set_u32(92, Notice::supported(view)); // OAES
    data[259] = REQUESTS_MAX - 1; // AERL
    data[261] = 0b110; // LPA: offsets into logs; the log of commands
    let tenths = u16::try_from(KEEP_ALIVE_GRANULARITY.as_millis() / 100).expect("it is short");
    data.set_u16(320, tenths); // KAS
    data.set_u16(514, QUEUE_ENTRIES_MAX); // MAXCMD
    data.set_u32(536, 1 | 1 << 20 | 1 << 21); // SGLS: data in the capsule, or by the transport
    match view {
        View::Discovery(_) => {
            data.set_text(4, 20, "discovery"); // SN
            data[111] = 2; // CNTRLTYPE
            data.set(768, DISCOVERY_NQN.as_bytes()); // SUBNQN
        }
        View::Subsystem(subsystem) => io_controller(data, subsystem),
    }
}

/// Fills in the Identify Controller fields of an IO controller. VWC (volatile write cache) stays 0:
/// every completed write is durable, so hosts need neither Flush nor FUA.
fn io_controller(data: &mut [u8], subsystem: &SubsystemView<'_>) {
    // SN: the UUID's first digits. udev makes a link from it, so it must differ between exports.
    data.set_text(4, 20, &format!("{:032x}", u128::from_be_bytes(subsystem.uuid)));
    // CMIC: several ports, several controllers, and ANA. These are set even with a single gateway,
    // so that Linux uses multipath and further gateways can be added later.
    data[76] = 0b1011;
    data.set_u32(96, 1 | 1 << 6); // CTRATT: host ids of 128 bits; any command is a keep-alive
    data[111] = 1; // CNTRLTYPE
    data[260] = 0b11; // FRMW: one slot, read-only
    data[261] |= 1; // LPA: the namespace has a SMART log
    data[342] = 10; // ANATT, in seconds; unused, because we never report an ANA transition
    data[343] = 1 | 1 << 2 | 1 << 6; // ANACAP: optimized; inaccessible; the group never changes
    data.set_u32(344, ANA_GROUP); // ANAGRPMAX
    data.set_u32(348, 1); // NANAGRPID
    data.set(512, &[0x66, 0x44]); // SQES, CQES: 64 and 16 bytes
    data.set_u32(516, subsystem.namespace_id); // NN
    data.set_u16(520, 1 << 2 | 1 << 3); // ONCS: Dataset Management, Write Zeroes
    data.set_u32(540, 1); // MNAN
    data.set(768, subsystem.nqn.as_bytes()); // SUBNQN
    data.set_u32(1792, (64 + CAPSULE_DATA_BYTES_MAX) / 16); // IOCCSZ
    data.set_u32(1796, 1); // IORCSZ
    data[1803] = 1; // MSDBD
}

fn namespace(data: &mut [u8], subsystem: &SubsystemView<'_>) {
    let sectors = subsystem.size_bytes / u64::from(subsystem.sector_bytes);
    data.set_u64(0, sectors); // NSZE
    data.set_u64(8, sectors); // NCAP
    data.set_u64(16, if subsystem.accessible { sectors } else { 0 }); // NUSE
    data[24] = 1 << 1 | 1 << 4; // NSFEAT: the atomic and the preferred sizes are valid
    data[30] = SHARED_NAMESPACE;
    data[33] = 0b1001; // DLFEAT: discarded sectors read as zeros; Write Zeroes can discard

    // Advertise 4 KiB as both the atomic and the preferred write size, because only then does Linux
    // report a physical block size of 4 KiB. A write within one page is atomic, because it is a
    // single Raft entry. A larger write is not, because it may go to two copysets.
    let page = u16::try_from(PAGE_BYTES / subsystem.sector_bytes - 1).expect("at most 7");
    let atomic = [34, 36, 40, 44]; // NAWUN, NAWUPF, NABSN, NABSPF
    let preferred = [64, 66, 68, 70, 72]; // NPWG, NPWA, NPDG, NPDA, NOWS
    for at in atomic.into_iter().chain(preferred) {
        data.set_u16(at, page);
    }
    data.set_u32(92, ANA_GROUP); // ANAGRPID
    data[99] = subsystem.read_only.into(); // NSATTR
    data[130] = log2(subsystem.sector_bytes); // LBADS of the only format
}
