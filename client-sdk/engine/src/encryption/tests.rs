//! The cipher against independent implementations, and the ways in which a key can be wrong.

use super::secret::Secret;
use super::*;
use crate::{ReadData, ReadPiece};
use aes::Aes256;
use aes::cipher::KeyInit;
use bytes::Bytes;
use ogee_proto::mds::WrappedKey;
use proptest::prelude::*;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

fn wrapping(text: &str) -> WrappingKey {
    WrappingKey::parse("team", text, "a test").expect("a key")
}

fn put(path: &Path, text: &str, mode: u32) {
    std::fs::write(path, text).expect("written");
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("changed");
}

proptest! {
    #[test]
    fn the_bytes_are_those_of_another_implementation(
        secret in any::<[u8; 64]>(),
        sector in 0u64..1 << 37,
        plain in (1usize..10).prop_flat_map(|n| prop::collection::vec(any::<u8>(), n * 512)),
    ) {
        let half = |bytes| Aes256::new_from_slice(bytes).expect("32 bytes");
        let oracle = xts_mode::Xts128::new(half(&secret[..32]), half(&secret[32..]));
        let mut expected = plain.clone();
        oracle.encrypt_area(&mut expected, 512, sector.into(), xts_mode::get_tweak_default);

        let key = DataKey::new(Secret(secret.into())).expect("a key");
        let shared = Bytes::from(plain.clone());
        let stored = key.encrypt(sector * 512, shared.clone());
        prop_assert_eq!(&stored, &expected);
        let mut read = ReadData { pieces: vec![ReadPiece::Data(stored.clone())].into() };
        key.decrypt(sector * 512, &mut read);
        prop_assert_eq!(&read.to_vec(), &plain);
        prop_assert!(shared == plain && stored == expected, "a shared buffer has changed");
    }
}

#[test]
fn holes_read_as_zeros_and_written_zeros_are_no_hole() {
    let key = DataKey::random();
    let plain = [[7; 512], [0; 512]].concat();
    let stored = key.encrypt(4608, plain.clone().into());
    assert_ne!(stored[512..], [0; 512]);
    let page = [&[0; 512][..], &stored].concat();
    let mut read =
        ReadData { pieces: [ReadPiece::Zeros(4096), ReadPiece::Data(page.into())].into() };
    key.decrypt(0, &mut read);
    assert_eq!(read.to_vec(), [vec![0; 4608], plain].concat());
}

#[test]
fn a_weak_data_key_is_refused_before_any_io() {
    DataKey::new(Secret::zeros()).expect_err("its halves are equal");
}

/// The values come from OpenSSL's `id-aes256-wrap` and Python's `hmac`.
#[test]
fn the_format_of_a_wrapped_key_is_fixed() {
    let data_key = DataKey::new(Secret::parse(&("01".repeat(32) + &"02".repeat(32))).expect("hex"))
        .expect("a key");
    let expected = WrappedKey {
        name: "team".into(),
        fingerprint: 0x7d96_2c7f_ba74_66fb,
        data_key: 0x63d9_4097_3cfc_d3e6,
        wrapped: "355763a28d096bb5a68e23b1c66159a435a3f9e476bef19e3f6fbc966f6996a027ca8afe\
                  8426c8e20404e11db8b7679b3c2327bf061155773920a9d522c3eeccaef3c71da334ceee"
            .into(),
    };
    assert_eq!(wrapping(&"ab".repeat(32)).wrap(&data_key), expected);
    assert!(!format!("{expected:?}").contains(&expected.wrapped[..16]), "logs would keep it");
}

#[test]
fn every_version_unwraps_and_nothing_else_does() {
    let [old, new] = [(); 2].map(|()| WrappingKey::random_line().to_string());
    let data_key = DataKey::random();
    let wrapped = wrapping(&old).wrap(&data_key);
    let both = wrapping(&format!("# rotated\n{new}\r\n\n{old}\n"));
    assert_eq!(both.unlock(&wrapped).expect("the old version").text(), data_key.text());
    assert_eq!(both.wrap(&data_key), wrapping(&new).wrap(&data_key));
    assert!(matches!(wrapping(&new).unlock(&wrapped), Err(KeyError::OtherVersion { .. })));
    for bytes in [wrapping(&old).wrap(&DataKey::random()).wrapped, "00".repeat(72), "0".into()] {
        let forged = WrappedKey { wrapped: bytes, ..wrapped.clone() };
        assert!(matches!(both.unlock(&forged), Err(KeyError::Damaged)));
    }
    for bad in ["", "# none", "a passphrase", &old[1..], &format!("{old}\nrest")] {
        assert!(matches!(WrappingKey::parse("team", bad, ""), Err(KeyError::Malformed { .. })));
    }
}

#[tokio::test]
async fn a_file_is_read_at_each_use_and_must_be_private() {
    let dir = tempfile::tempdir().expect("a folder");
    let keys = Keyring::new(dir.path().into(), None);
    let line = WrappingKey::random_line();
    let data_key = DataKey::random();
    let wrapped = wrapping(&line).wrap(&data_key);
    let file = dir.path().join("team.key");
    put(&file, &line, 0o644);
    assert!(matches!(keys.unlock(&wrapped).await, Err(KeyError::Exposed { .. })));
    put(&file, &line, 0o640);
    keys.unlock(&wrapped).await.expect("the group may read it");
    std::fs::remove_file(file).expect("removed");
    let unwrapped = dir.path().join(data_key.file_name());
    put(&unwrapped, &DataKey::random().text(), 0o600);
    assert!(matches!(keys.unlock(&wrapped).await, Err(KeyError::NoFile { .. })));
    put(&unwrapped, &data_key.text(), 0o600);
    keys.unlock(&wrapped).await.expect("the data key is enough");
}

#[tokio::test]
async fn a_command_gets_only_valid_names_and_its_failure_is_reported() {
    let with = |command: &str| Keyring::new("/nonexistent".into(), Some(command.into()));
    let print = format!("echo {}", "ab".repeat(32));
    let keys = with(&format!("{print}; echo sealed >&2; [ $OGEE_KEY_NAME = team ]"));
    keys.find("team").await.expect("printed");
    let failed = keys.find("other").await.expect_err("its output does not count");
    assert_eq!(failed.to_string(), "the key command failed (exit status: 1): sealed");
    for name in ["", "../team", "-rf", "a b", "$(id)"] {
        assert!(matches!(with(&print).find(name).await, Err(KeyError::Name { .. })), "{name}");
    }
    with("yes").find("team").await.expect_err("endless output");
}

#[tokio::test]
async fn callers_at_the_same_time_share_one_run_of_the_command() {
    let command = command::KeyCommand::new("printf %064d $$".into());
    let ask = async || command.ask("team").await.expect("printed").fingerprints();
    let (first, second) = tokio::join!(ask(), ask());
    assert_eq!(first, second);
    assert_ne!(first, ask().await);
}

#[tokio::test(start_paused = true)]
async fn a_hung_command_makes_only_its_first_callers_wait_and_is_tried_again() {
    let folder = tempfile::tempdir().expect("a folder");
    let server = folder.path().join("server");
    let line = format!("cat {} || sleep 600", server.display());
    let keys = Keyring::new(folder.path().into(), Some(line));
    let pause = |seconds| tokio::time::sleep(std::time::Duration::from_secs(seconds));
    let seconds_for = async |name: &str| {
        let began = ogee_common::clock::now();
        let error = keys.find(name).await.expect_err("it hangs");
        assert!(error.to_string().contains("did not end"), "{error}");
        began.elapsed().as_secs()
    };
    assert_eq!(seconds_for("team").await, 20);
    assert_eq!([seconds_for("other").await, seconds_for("other").await], [2, 0]);
    for _ in 0..50 {
        assert_eq!(seconds_for("team").await, 0);
        pause(1).await;
    }
    pause(15).await;
    put(&server, &"ab".repeat(32), 0o600);
    tokio::time::resume();
    let retries = async {
        while keys.find("team").await.is_err() {
            pause(1).await;
        }
    };
    tokio::select! {
        () = retries => {}
        () = pause(120) => panic!("the failure is remembered permanently"),
    }
}

/// A LUKS1 header of 2 MiB that has `key` under the password `pw` (on-disk format 1.2.3).
fn luks_header(key: &DataKey) -> Vec<u8> {
    use ring::{digest, pbkdf2};
    const STRIPES: u32 = 4000;
    let derive = |from: &[u8], to: &mut [u8]| {
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA256,
            std::num::NonZero::<u32>::MIN,
            &[0; 32],
            from,
            to,
        );
    };
    // All stripes but the last are zeros.
    let mut last = [0; 64];
    for _ in 1..STRIPES {
        for (number, half) in (0u32..).zip(last.chunks_mut(32)) {
            let input = [&number.to_be_bytes()[..], half].concat();
            half.copy_from_slice(digest::digest(&digest::SHA256, &input).as_ref());
        }
    }
    let mut stripes = vec![0; 64 * (STRIPES as usize - 1)];
    stripes.extend(last.iter().zip(key.secret().0.iter()).map(|(a, b)| a ^ b));
    let mut slot_key = Secret::zeros();
    derive(b"pw", &mut *slot_key.0);

    let mut header = vec![0; 2 << 20];
    derive(&*key.secret().0, &mut header[112..132]);
    let mut put =
        |at: u32, bytes: &[u8]| header[at as usize..][..bytes.len()].copy_from_slice(bytes);
    put(0, b"LUKS\xba\xbe\0\x01aes");
    put(40, b"xts-plain64");
    put(72, b"sha256");
    put(104, [4096, 64].map(u32::to_be_bytes).as_flattened());
    put(164, &1u32.to_be_bytes());
    for slot in 0..8 {
        let state = if slot == 0 { 0x00ac_71f3 } else { 0xdead };
        put(208 + 48 * slot, [state, 1].map(u32::to_be_bytes).as_flattened());
        put(248 + 48 * slot, [8 + 504 * slot, STRIPES].map(u32::to_be_bytes).as_flattened());
    }
    put(4096, &DataKey::new(slot_key).expect("a key").encrypt(0, stripes.into()));
    header
}

#[test]
#[ignore = "needs qemu-io"]
fn qemu_writes_the_same_bytes_also_beyond_sector_numbers_of_32_bits() {
    let key = DataKey::random();
    let header = luks_header(&key);
    let image = tempfile::NamedTempFile::new().expect("a file");
    image.as_file().write_all_at(&header, 0).expect("written");
    image.as_file().set_len(3 << 40).expect("a sparse file");
    for offset in [0, 1536, (2 << 40) - 4096] {
        let done = std::process::Command::new("qemu-io")
            .args(["--object", "secret,id=s,data=pw", "--image-opts", "-c"])
            .arg(format!("write -P 7 {offset} 8k"))
            .arg(format!("driver=luks,key-secret=s,file.filename={}", image.path().display()))
            .output()
            .expect("qemu-io runs");
        assert!(done.status.success(), "{done:?}");
        let mut stored = vec![0; 8192];
        image.as_file().read_exact_at(&mut stored, header.len() as u64 + offset).expect("read");
        assert!(stored == key.encrypt(offset, vec![7; 8192].into()), "at {offset}");
    }
}
