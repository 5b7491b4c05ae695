#!/bin/bash
# The Rust crate openssl 0.10.83 returns about one Diffie-Hellman secret in 256 shifted by a byte.
#
# If the secret begins with a zero byte, `Dh::compute_key` moves that zero to the end. The result
# has the full length, so it looks padded. But it is neither the padded number that NVMe's
# DH-HMAC-CHAP hashes, nor the short one that OpenSSL computes. Two users of the crate agree with
# each other, so only a test against another implementation shows it, and only now and then.
#
# With ffdhe2048 and the keys below, it prints the first and last bytes of both:
#     the secret is [00, e0]..[4a, 40], compute_key gives [e0, 51]..[40, 00]
#
# Builds a small program in a temporary folder (cargo, openssl, OpenSSL's headers) and fails if the
# behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cd "$dir"
openssl genpkey -genparam -algorithm DH -pkeyopt group:ffdhe2048 -out src/group.pem
cat >Cargo.toml <<END
[package]
name = "shifted"
edition = "2024"

[dependencies]
openssl = "=0.10.83"

[profile.dev]
debug = false
END
cat >src/main.rs <<'END'
use openssl::bn::{BigNum, BigNumContext};
use openssl::{dh::Dh, error::ErrorStack, sha::sha256};

fn main() -> Result<(), ErrorStack> {
    let key = |seed: u32| {
        let private = BigNum::from_slice(&sha256(&seed.to_le_bytes()))?;
        Dh::params_from_pem(include_bytes!("group.pem"))?.set_private_key(private)
    };
    let own = key(0)?;
    let mut context = BigNumContext::new()?;
    for seed in 1.. {
        let peer = key(seed)?;
        let mut number = BigNum::new()?;
        number.mod_exp(peer.public_key(), own.private_key(), own.prime_p(), &mut context)?;
        let right = number.to_vec_padded(256)?;
        let given = own.compute_key(peer.public_key())?;
        if right[0] == 0 {
            let ends = |n: &[u8]| format!("{:02x?}..{:02x?}", &n[..2], &n[n.len() - 2..]);
            println!("the secret is {}, compute_key gives {}", ends(&right), ends(&given));
            assert!(given == [&right[1..], &[0]].concat(), "the crate has changed");
            break;
        }
        assert!(given == right);
    }
    Ok(())
}
END
CARGO_TARGET_DIR=$dir/target cargo run --quiet
