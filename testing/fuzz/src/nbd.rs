//! Fuzzes the NBD server with a handshake followed by requests. The first byte selects the TLS mode
//! and the initial state, so the fuzzer can reach requests without guessing a valid handshake.

use bytes::{Buf, BytesMut};
use ogee_nbd::{
    Agreement, Command, Contexts, ExportInfo, Framing, Handshake, Progress, RequestHeader,
    TlsOffer, check,
};

const SIZE: u64 = 64 << 20;

fn exports() -> Vec<ExportInfo> {
    let export = |name: &str, read_only| ExportInfo {
        name: name.to_owned(),
        description: "d".to_owned(),
        size_bytes: SIZE,
        read_only,
        contexts: vec!["qemu:dirty-bitmap:a".to_owned()],
        sector_bytes: if read_only { 4096 } else { 512 },
    };
    vec![export("vm1", false), export("vm1@s", true)]
}

/// Runs the handshake and returns the agreement, if any. With `waits`, the client sends only as
/// many bytes as the server needs, so it can start TLS. Later bytes count as sent over TLS.
fn run_handshake(all: &mut BytesMut, offer: TlsOffer, waits: bool) -> Option<Agreement> {
    let exports = exports();
    let mut handshake = Handshake::new(offer);
    let mut out = BytesMut::new();
    let mut input = if waits { BytesMut::new() } else { all.split() };
    let mut is_clear = true;
    loop {
        let before = input.len();
        match handshake.advance(&exports, &mut input, &mut out) {
            Ok(Progress::Replied) => assert!(input.len() < before, "every answer takes something"),
            Ok(Progress::Transmission(agreed)) => {
                assert!(!is_clear || offer != TlsOffer::Demanded, "nothing is served in the clear");
                let rest = all.split();
                *all = input;
                all.unsplit(rest);
                return Some(agreed);
            }
            Ok(Progress::StartTls) => {
                assert!(is_clear && offer != TlsOffer::Absent && input.is_empty());
                is_clear = false;
            }
            Ok(Progress::NeedBytes(more)) => {
                assert!(more > 0);
                if all.len() < more {
                    return None;
                }
                input.unsplit(all.split_to(more));
            }
            Ok(Progress::Aborted) | Err(_) => return None,
        }
        // The reply to one option has at most one entry per export.
        assert!(out.len() < 4096);
        out.clear();
    }
}

fn requests(input: &mut BytesMut, agreed: &Agreement) {
    while let Ok(Some(head)) = RequestHeader::decode(agreed.framing, input) {
        let total = RequestHeader::bytes(agreed.framing) + head.payload_len;
        assert!(head.payload_len <= 32 << 20);
        match check(&head, agreed) {
            Ok(Command::Disconnect | Command::Flush) | Err(_) => {}
            Ok(command) => {
                assert!(head.len > 0 && head.offset + head.len <= SIZE);
                let writes = matches!(
                    command,
                    Command::Write { .. } | Command::Trim { .. } | Command::WriteZeroes { .. }
                );
                assert!(!writes || !agreed.read_only);
            }
        }
        if input.len() < total {
            return;
        }
        input.advance(total);
    }
}

pub(super) fn run(bytes: &[u8]) {
    let Some((choice, rest)) = bytes.split_first() else { return };
    let mut input = BytesMut::from(rest);
    let offer = [TlsOffer::Absent, TlsOffer::Optional, TlsOffer::Demanded]
        [usize::from((choice >> 3) & 3) % 3];
    let framing =
        [Framing::Simple, Framing::Structured, Framing::Extended][usize::from(choice % 3)];
    let agreed = if choice & 0x80 == 0 {
        let Some(agreed) = run_handshake(&mut input, offer, choice & 4 != 0) else { return };
        agreed
    } else {
        let read_only = choice & 0x40 != 0;
        let contexts =
            if choice & 0x20 == 0 { Contexts::default() } else { Contexts::ALLOCATION.with(1) };
        let sector_bytes = if choice & 0x10 == 0 { 512 } else { 4096 };
        Agreement { export: 0, framing, contexts, size_bytes: SIZE, read_only, sector_bytes }
    };
    requests(&mut input, &agreed);
}
