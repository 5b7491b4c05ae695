//! Slow and hung servers, on real sockets and a clock that only the test moves.

use super::*;
use crate::layout::BLOCKS;
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::io::Write;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

const BLOCK: usize = 1 << 20;
/// Bytes that a slow server moves in a second.
const STEP: usize = 4096;

struct Server {
    listener: TcpListener,
    s3: S3Backend,
    _keys: tempfile::NamedTempFile,
    /// While a blocking task runs, tokio does not skip to the next timer.
    _holds_the_clock: std::sync::mpsc::Sender<()>,
}

impl Server {
    fn new() -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_recv_buffer_size(8192).expect("set");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("bound");
        let mut keys = tempfile::NamedTempFile::new().expect("a file");
        keys.write_all(b"[a]\naws_access_key_id=a\naws_secret_access_key=b").expect("written");
        let s3 = S3Backend::new(&S3Options {
            bucket: "bucket".to_owned(),
            endpoint: Some(format!("http://{}", socket.local_addr().expect("bound"))),
            credentials: Some(keys.path().to_owned()),
            profile: Some("a".to_owned()),
            ..S3Options::default()
        });
        let s3 = s3.expect("valid");
        s3.facts.rule_without_versions.set(CreateRule::ServerRefuses).expect("new");
        let (hold, held) = std::sync::mpsc::channel();
        tokio::task::spawn_blocking(move || held.recv());
        Self {
            listener: socket.listen(1024).expect("listens"),
            s3,
            _keys: keys,
            _holds_the_clock: hold,
        }
    }

    /// Accepts a connection and reads the head of its request.
    async fn request(&self) -> (TcpStream, String) {
        let (mut stream, _) = self.listener.accept().await.expect("accepted");
        stream.set_nodelay(true).expect("set");
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.expect("a head").into());
        }
        (stream, head)
    }
}

async fn pass(seconds: u64) {
    for _ in 0..seconds {
        tokio::time::advance(Duration::from_secs(1)).await;
        tokio::task::yield_now().await;
    }
}

async fn answer(stream: &mut TcpStream, len: usize, body: &str) {
    let text =
        format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len}\r\n\r\n{body}");
    stream.write_all(text.as_bytes()).await.expect("the client waits");
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_takes_minutes_is_sent_once() {
    let server = Server::new();
    let serve = async {
        let (mut stream, _) = server.request().await;
        for _ in 0..BLOCK / STEP {
            stream.read_exact(&mut vec![0; STEP]).await.expect("the client sends");
            pass(1).await;
        }
        answer(&mut stream, 0, "").await;
    };
    let (created, ()) = tokio::join!(server.s3.create(BLOCKS, vec![1; BLOCK]).boxed(), serve);
    assert!(created.expect("stored"));
}

#[tokio::test(start_paused = true)]
async fn a_download_that_takes_minutes_is_sent_once_even_if_nobody_polls_it() {
    let server = Server::new();
    let mut read = server.s3.get(BLOCKS, BLOCK).boxed();
    let (mut stream, _) = tokio::select! {
        request = server.request() => request,
        read = &mut read => panic!("{read:?}"),
    };
    answer(&mut stream, 8 * STEP, "").await;
    for step in 1..=8 {
        pass(20).await;
        stream.write_all(&[1; STEP]).await.expect("the client waits");
        // The clock must not overtake a busy kernel.
        while server.s3.received_bytes() < step * STEP as u64 {
            assert!(server.listener.accept().now_or_never().is_none(), "it asks again");
            tokio::task::yield_now().await;
        }
    }
    assert_eq!(read.await.expect("read").len(), 8 * STEP);
}

#[tokio::test(start_paused = true)]
async fn an_upload_whose_answer_hangs_is_not_sent_again() {
    let server = Server::new();
    let serve = async {
        let (_hung, head) = server.request().await;
        assert!(head.len() as u64 + 2 < S3_PROGRESS_BYTES, "a late ACK would count as progress");
        pass(35).await;
        let (mut stream, head) = server.request().await;
        assert!(head.contains("list-type"), "{head}");
        let list = "<ListBucketResult><KeyCount>1</KeyCount><IsTruncated>false</IsTruncated>\
            <Contents><Key>blocks/</Key><Size>1</Size>\
            <LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>";
        answer(&mut stream, list.len(), list).await;
    };
    let (created, ()) = tokio::join!(server.s3.create(BLOCKS, vec![1]).boxed(), serve);
    assert!(!created.expect("found"));
}

#[tokio::test(start_paused = true)]
async fn a_hung_server_fails_all_that_wait_for_it_at_once() {
    let server = Server::new();
    tokio::select! {
        reads = join_all((0..20).map(|_| server.s3.get(BLOCKS, BLOCK).boxed())) => {
            for read in reads {
                assert_eq!(read.expect_err("it hangs").kind, RepoErrorKind::Unavailable);
            }
        }
        () = pass(140) => panic!("they still wait"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_to_a_broken_server_is_not_used_again() {
    let server = Server::new();
    let serve = async {
        let (mut broken, _) = server.request().await;
        broken.write_all(b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n").await.expect("sent");
        tokio::time::resume();
        assert!(broken.read_u8().await.is_err(), "the retry came on the same connection");
        answer(&mut server.request().await.0, 1, "a").await;
    };
    let (read, ()) = tokio::join!(server.s3.get(BLOCKS, BLOCK).boxed(), serve);
    assert_eq!(read.expect("read"), b"a");
}

#[tokio::test(start_paused = true)]
async fn a_put_carries_the_checksum_that_locked_buckets_demand() {
    let server = Server::new();
    let serve = async {
        let (mut stream, head) = server.request().await;
        // CRC-32's check value. Older servers cannot read a checksum after the body.
        assert!(head.contains("x-amz-checksum-crc32: y/Q5Jg==\r\n"), "{head}");
        assert!(head.contains("content-length: 9\r\n"), "{head}");
        stream.read_exact(&mut [0; 9]).await.expect("the client sends");
        answer(&mut stream, 0, "").await;
    };
    let (created, ()) = tokio::join!(server.s3.create("a", b"123456789".into()).boxed(), serve);
    assert!(created.expect("stored"));
}

#[tokio::test]
async fn a_listing_of_versions_that_is_cut_off_is_read_again() {
    let server = Server::new();
    server.s3.facts.has_versions.store(true, Relaxed);
    let cut = "<ListVersionsResult><IsTruncated>false</IsTruncated>";
    let whole = format!(
        "{cut}<Version><Key>a</Key><VersionId>1</VersionId><Size>1</Size>\
        <LastModified>2026-01-01T00:00:00Z</LastModified></Version></ListVersionsResult>"
    );
    let serve = async {
        for body in [cut, &whole] {
            answer(&mut server.request().await.0, body.len(), body).await;
        }
    };
    let list = async { assert_eq!(server.s3.history("a").await.expect("listed").len(), 1) };
    tokio::join!(list.boxed(), serve);
}
