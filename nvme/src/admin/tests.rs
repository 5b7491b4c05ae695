//! What hosts rely on in the admin commands. `vm-tests` asks real kernels.

use super::*;
use crate::wire::field;

const PASSIVE: SubsystemView<'static> = SubsystemView {
    namespace_id: 1,
    nqn: "nqn.2026-01.org.example:disk",
    uuid: [7; 16],
    size_bytes: 8 << 30,
    sector_bytes: 512,
    read_only: false,
    accessible: false,
    totals: Totals { reads: 0, writes: 0, read_bytes: 0, written_bytes: 0 },
};
const OWNER: SubsystemView<'static> = SubsystemView { accessible: true, ..PASSIVE };
const ANA_EVENT: u32 = 0x0c_0302;
const NAMESPACE_EVENT: u32 = 0x04_0002;
const RETAIN_EVENT: u32 = 1 << 15;

/// `dwords` begin with dword 10.
fn command(opcode: u8, data_bytes: u32, dwords: &[u32]) -> Sqe {
    let mut sqe = [0; 64];
    sqe[0] = opcode;
    sqe.set_u32(4, 1);
    sqe.set_u32(32, data_bytes);
    sqe.set(40, &dwords.iter().flat_map(|dword| dword.to_le_bytes()).collect::<Vec<_>>());
    Sqe(sqe)
}

struct Controller<'a> {
    admin: Admin,
    view: View<'a>,
}

impl<'a> Controller<'a> {
    fn new(view: View<'a>) -> Self {
        Self { admin: Admin::new(5, 2), view }
    }

    fn call(&mut self, opcode: u8, data_bytes: u32, dwords: &[u32]) -> Reply {
        self.admin.execute(&command(opcode, data_bytes, dwords), &self.view).unwrap()
    }

    fn identify(&mut self, cns: u32) -> Vec<u8> {
        self.call(IDENTIFY, 4096, &[cns]).data
    }

    fn log(&mut self, id: u32, offset: u32, bytes: u32) -> Vec<u8> {
        self.call(GET_LOG_PAGE, bytes, &[id | (bytes / 4 - 1) << 16, 0, offset]).data
    }

    fn listen(&mut self) {
        self.call(SET_FEATURES, 0, &[0x0b, u32::MAX]);
        assert_eq!(self.admin.execute(&command(EVENT_REQUEST, 0, &[]), &self.view), None);
    }

    fn event(&mut self) -> Option<u32> {
        self.admin.next_event(&self.view).map(|(_, result)| result)
    }
}

#[test]
fn the_announced_write_zeroes_fits_into_one_command() {
    let limit = Controller::new(View::Subsystem(OWNER)).identify(6)[1];
    assert_ne!(limit, 0, "0 would mean no limit");
    assert!((4096_u64 << limit) / 512 <= 65_536);
}

#[test]
fn a_passive_describes_the_same_disk_as_the_owner() {
    let [mut owner, mut passive] = [OWNER, PASSIVE].map(View::Subsystem).map(Controller::new);
    for cns in [0, 1, 2, 3, 5, 6, 7, 8] {
        let mut expected = owner.identify(cns);
        assert_eq!(expected.len(), 4096);
        if cns == 0 {
            expected.set_u64(16, 0); // its use
        }
        assert_eq!(passive.identify(cns), expected, "CNS {cns}");
    }
}

#[test]
fn sizes_in_bytes_do_not_depend_on_the_sector_size() {
    for sector_bytes in [512, 4096] {
        let mut host = Controller::new(View::Subsystem(SubsystemView { sector_bytes, ..OWNER }));
        let namespace = host.identify(0);
        let shift = namespace[130];
        assert_eq!(1 << shift, sector_bytes);
        assert_eq!(u64::from_le_bytes(field(&namespace, 0)) << shift, OWNER.size_bytes);
        assert_eq!((u16::from_le_bytes(field(&namespace, 36)) + 1) << shift, 4096);
        let discard = u32::from_le_bytes(field(&host.identify(6), 4));
        assert_eq!(discard << shift, crate::limits::DISCARD_RANGE_BYTES_MAX);
    }
}

#[test]
fn a_takeover_while_the_host_connects_is_announced_when_it_listens() {
    let mut host = Controller::new(View::Subsystem(PASSIVE));
    assert_eq!(host.log(0x0c, 0, 52)[32], 3);
    host.view = View::Subsystem(OWNER);
    assert_eq!(host.event(), None);
    assert_eq!(host.log(0x0c, 0, 52)[32], 1, "a tool reads it, not the kernel");
    host.listen();
    assert_eq!(host.event(), Some(ANA_EVENT));
    host.log(0x0c, 0, 52);
    host.listen();
    assert_eq!(host.event(), None);
}

#[test]
fn a_masked_event_waits_for_its_log_and_delays_no_other() {
    let mut host = Controller::new(View::Subsystem(PASSIVE));
    (0..4).for_each(|_| host.listen());
    assert_eq!(host.call(EVENT_REQUEST, 0, &[]).status, Status(0x4105));
    host.view = View::Subsystem(OWNER);
    assert_eq!(host.event(), Some(ANA_EVENT));

    host.view = View::Subsystem(SubsystemView { size_bytes: 9 << 30, ..PASSIVE });
    host.log(0x0c | RETAIN_EVENT, 0, 52);
    assert_eq!([host.event(), host.event()], [Some(NAMESPACE_EVENT), None]);
    assert_eq!([host.log(4, 0, 4096)[0], host.log(4, 0, 4096)[0]], [1, 0]);
    host.log(0x0c, 0, 52);
    assert_eq!([host.event(), host.event()], [Some(ANA_EVENT), None]);
}

fn paths() -> [DiscoveryEntry; 3] {
    ["192.0.2.1:4420", "[2001:db8::1]:8009", "[::ffff:192.0.2.3]:1"].map(|address| DiscoveryEntry {
        nqn: PASSIVE.nqn.parse().unwrap(),
        address: address.parse().unwrap(),
        port_id: 1,
    })
}

#[test]
fn the_discovery_log_reads_the_same_in_any_pieces() {
    let paths = paths();
    let mut host = Controller::new(View::Discovery(&paths));
    let whole = host.log(0x70, 0, 8192);
    assert_eq!(whole[8], 3);
    let described = [1, 2, 3].map(|n| {
        let entry = &whole[n * 1024..];
        let [ip, port] =
            [512..768, 32..64].map(|at| str::from_utf8(&entry[at]).unwrap().trim_end());
        format!("{} {ip} {port}", entry[1])
    });
    assert_eq!(described, ["1 192.0.2.1 4420", "2 2001:db8::1 8009", "1 192.0.2.3 1"]);
    for bytes in [20, 1020, 1024, 2044] {
        let offsets = (0..8192).step_by(bytes as usize);
        let pieces: Vec<u8> = offsets.flat_map(|at| host.log(0x70, at, bytes)).collect();
        assert!(pieces.starts_with(&whole), "{bytes}");
    }
}

#[test]
fn other_paths_give_a_new_generation_and_an_event() {
    let paths = paths();
    let mut host = Controller::new(View::Discovery(&paths[..2]));
    host.listen();
    let before = host.log(0x70, 0, 20);
    assert_eq!(host.log(0x70, 0, 20), before);
    host.view = View::Discovery(&paths[1..]);
    host.admin.note_other_paths();
    assert_eq!(host.event(), Some(0x70_f002));
    assert_eq!(host.log(0x70, 0, 20)[0], before[0] + 1);
}

#[test]
fn the_lists_of_logs_and_features_are_true() {
    for mut host in [View::Subsystem(OWNER), View::Discovery(&[])].map(Controller::new) {
        let [logs, features] = [0x00, 0x12].map(|id| host.log(id, 0, 1024));
        for id in 0..256 {
            let at = 4 * id as usize;
            assert_eq!(logs[at] == 0, host.log(id, 0, 4).is_empty(), "log {id}");
            let works = id == 0x0f || host.call(GET_FEATURES, 0, &[id]).status == Status::SUCCESS;
            assert_eq!(features[at] == 1, works, "feature {id}");
        }
    }
}

#[test]
fn a_bad_command_gets_its_status_and_no_data() {
    let cases: [(u8, u32, &[u32], u16); 12] = [
        (0x80, 0, &[], 0x001), // Format NVM
        (IDENTIFY, 4096, &[0xff], 0x002),
        (IDENTIFY, 4096, &[6, 2 << 24], 0x002),
        (IDENTIFY, 512, &[1], 0x00f),
        (GET_LOG_PAGE, 4, &[0x70], 0x109),
        (GET_LOG_PAGE, 8, &[2], 0x00f),
        (GET_LOG_PAGE, 0, &[0xffff_0002, 0xffff], 0x002),
        (GET_LOG_PAGE, 4, &[2, 0, 1], 0x002),
        (GET_LOG_PAGE, 4, &[2, 0, u32::MAX - 3, u32::MAX], 0x002),
        (SET_FEATURES, 0, &[7, 0xffff], 0x002),
        (SET_FEATURES, 0, &[7 | 1 << 31], 0x10d),
        (SET_FEATURES, 0, &[2, 1], 0x10e),
    ];
    for (opcode, bytes, dwords, status) in cases {
        let reply = Controller::new(View::Subsystem(OWNER)).call(opcode, bytes, dwords);
        assert_eq!(reply, Reply::with_status(Status(status).do_not_retry()), "{dwords:x?}");
    }
}
