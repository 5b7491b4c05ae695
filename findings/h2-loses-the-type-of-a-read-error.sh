#!/bin/bash
# h2 0.4.21: when the transport's read fails with an io::Error that carries a typed payload, the
# pending request gets an io::Error with the same kind and text, but the payload can no longer be
# downcast. Code that classifies errors by type therefore works for errors of the connector, and
# silently stops working for errors of the first read, such as a TLS alert.
#
# Seen: kind=InvalidData text=needs a certificate typed=false
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'EOF'
[package]
name = "finding"
edition = "2021"

[dependencies]
h2 = "=0.4.21"
http = "1"
tokio = { version = "=1.55.1", features = ["rt", "io-util"] }
EOF
cat >src/main.rs <<'EOF'
use std::{fmt, io, pin::Pin, task::Context, task::Poll};

#[derive(Debug)]
struct Typed;

impl fmt::Display for Typed {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("needs a certificate")
    }
}

impl std::error::Error for Typed {}

struct Failing;

impl tokio::io::AsyncRead for Failing {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context,
        _: &mut tokio::io::ReadBuf,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, Typed)))
    }
}

fn main() {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        let transport = tokio::io::join(Failing, tokio::io::sink());
        let (mut client, connection) = h2::client::handshake(transport).await.unwrap();
        let request = http::Request::get("http://example.org/").body(()).unwrap();
        let (response, _) = client.send_request(request, true).unwrap();
        tokio::spawn(connection);
        let error = response.await.unwrap_err().into_io().unwrap();
        let typed = error.get_ref().is_some_and(|inner| inner.is::<Typed>());
        println!("kind={:?} text={error} typed={typed}", error.kind());
    });
}
EOF
seen=$(CARGO_TARGET_DIR=target cargo run --quiet)
echo "$seen"
[ "$seen" = "kind=InvalidData text=needs a certificate typed=false" ]
