//! Downloads from a web server on this host that has one fault after the other.

use super::*;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::io::Write;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::Mutex;

/// A server that gives the whole answer to one request and hangs up.
pub(in crate::import) struct Server {
    address: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// `answer` gets the number of the request, from 0, and its head in lower case.
    pub(in crate::import) fn start(
        answer: impl Fn(usize, &str) -> Vec<u8> + Send + 'static,
    ) -> Self {
        Self::start_with(None, answer)
    }

    fn start_with(
        tls: Option<Arc<ServerConfig>>,
        answer: impl Fn(usize, &str) -> Vec<u8> + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let requests = Arc::new(Mutex::new(vec![]));
        let seen = Arc::clone(&requests);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let stream = stream.expect("accepted");
                let mut stream: Box<dyn ReadWrite> = match &tls {
                    Some(config) => {
                        let tls = ServerConnection::new(Arc::clone(config)).expect("a session");
                        Box::new(StreamOwned::new(tls, stream))
                    }
                    None => Box::new(stream),
                };
                let mut head = vec![];
                let mut byte = [0];
                while !head.ends_with(b"\r\n\r\n") && stream.read(&mut byte).is_ok_and(|n| n == 1) {
                    head.push(byte[0]);
                }
                if head.is_empty() {
                    continue;
                }
                let head = String::from_utf8_lossy(&head).to_lowercase();
                let number = seen.lock().expect("no panic").len();
                seen.lock().expect("no panic").push(head.clone());
                // The client may leave early.
                let _ = stream.write_all(&answer(number, &head)).and_then(|()| stream.flush());
            }
        });
        Self { address: format!("{scheme}://127.0.0.1:{port}"), requests }
    }

    pub(in crate::import) fn address(&self, name: &str) -> String {
        format!("{}/{name}", self.address)
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("no panic").clone()
    }

    fn read_with(&self, client: Client, needs_length: bool) -> Result<Vec<u8>, String> {
        let address = self.address("disk.raw");
        let download = Download::open(client, &address, Algorithm::Sha256, needs_length);
        let mut bytes = vec![];
        let read = download.map_err(|e| e.to_string())?.read_to_end(&mut bytes);
        read.map(|_| bytes).map_err(|e| e.to_string())
    }

    fn read(&self) -> Result<Vec<u8>, String> {
        self.read_with(client(), true)
    }
}

trait ReadWrite: Read + Write {}
impl<T: Read + Write> ReadWrite for T {}

fn client() -> Client {
    Client::new(&[], false, Duration::ZERO)
}

/// An answer with a length.
pub(in crate::import) fn whole(headers: &str, body: &[u8]) -> Vec<u8> {
    let len = body.len();
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {len}\r\n{headers}\r\n");
    [head.as_bytes(), body].concat()
}

/// The first byte that a request wants, and the version of which it wants it.
fn wanted(head: &str) -> Option<(usize, String)> {
    let value = |name: &str| head.lines().find_map(|l| l.strip_prefix(name)).map(str::trim);
    let start = value("range: bytes=")?.strip_suffix('-')?.parse().ok()?;
    Some((start, value("if-range:")?.to_owned()))
}

/// The rest of a file from byte `start` on.
fn part(headers: &str, body: &[u8], start: usize) -> Vec<u8> {
    let rest = &body[start..];
    let total = body.len();
    let len = rest.len();
    let last = total - 1;
    let head = format!(
        "HTTP/1.1 206 Partial Content\r\nContent-Length: {len}\r\n\
         Content-Range: bytes {start}-{last}/{total}\r\n{headers}\r\n"
    );
    [head.as_bytes(), rest].concat()
}

fn body(seed: u8) -> Vec<u8> {
    (0..300_000_u32).map(|i| (i / 7).to_le_bytes()[0] ^ seed).collect()
}

/// As a connection that breaks after 100,000 bytes.
fn cut(mut answer: Vec<u8>) -> Vec<u8> {
    answer.truncate(100_000);
    answer
}

const TAG: &str = "ETag: \"v1\"\r\n";

#[test]
fn a_broken_download_goes_on_where_it_was() {
    let server = Server::start(|_, head| {
        cut(match wanted(head) {
            Some((start, version)) if version == "\"v1\"" => part(TAG, &body(0), start),
            _ => whole(TAG, &body(0)),
        })
    });
    assert!(server.read().expect("whole") == body(0));
    let requests = server.requests();
    assert!(requests.len() == 4 && requests[1..].iter().all(|r| wanted(r).is_some()));
}

#[test]
fn a_server_that_sends_all_again_is_read_over() {
    for headers in [TAG, "", "ETag: W/\"v1\"\r\n"] {
        let server = Server::start(move |number, _| {
            let answer = whole(headers, &body(0));
            if number == 0 { cut(answer) } else { answer }
        });
        assert!(server.read().expect("whole") == body(0), "{headers}");
    }
}

#[test]
fn two_versions_are_never_mixed() {
    type Answer = fn(&str) -> Vec<u8>;
    let new_tag = "ETag: \"v2\"\r\n";
    let cases: [(&str, Answer); 4] = [
        ("the new file in whole", |_| whole("ETag: \"v2\"\r\n", &body(1))),
        ("without tags", |_| whole("", &body(1))),
        ("of another length", |_| whole(TAG, &body(0)[..200_000])),
        ("a part of the new file, whatever was asked", |head| match wanted(head) {
            Some((start, _)) => part("ETag: \"v2\"\r\n", &body(1), start),
            None => whole("ETag: \"v2\"\r\n", &body(1)),
        }),
    ];
    for (name, second) in cases {
        let server = Server::start(move |number, head| match number {
            0 => cut(whole(if name == "without tags" { "" } else { TAG }, &body(0))),
            _ => second(head),
        });
        let said = server.read().expect_err(name);
        assert!(said.contains("was changed on the server"), "{name}: {said}");
    }
    // What we have is in the new file too, so the rest of the new file belongs to it.
    let mut longer = body(0);
    longer[299_999] = 77;
    let now = longer.clone();
    let server = Server::start(move |number, _| match number {
        0 => cut(whole(TAG, &body(0))),
        _ => whole(new_tag, &now),
    });
    assert!(server.read().expect("one version") == longer);
}

#[test]
fn an_end_that_does_not_come_is_an_error() {
    let too_long = Server::start(|_, _| {
        let mut answer = whole(TAG, &[body(0), vec![0; 1000]].concat());
        answer.truncate(answer.len() - 1000);
        answer
    });
    assert!(too_long.read().expect_err("short").contains("300000 bytes"));
    let endless = || {
        let head = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n".to_vec();
        Server::start(move |_, _| [&head[..], &body(0)].concat())
    };
    assert!(endless().read().expect_err("no length").contains("--checksum"));
    assert!(endless().read_with(client(), false).expect("a checksum tells") == body(0));
    let chunked = |cut_bytes: usize| {
        Server::start(move |_, _| {
            let head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n493e0\r\n";
            let mut answer = [&head[..], &body(0), b"\r\n0\r\n\r\n"].concat();
            answer.truncate(answer.len() - cut_bytes);
            answer
        })
    };
    assert!(chunked(0).read().expect("whole") == body(0));
    assert!(chunked(1000).read().is_err(), "the last chunk is missing");
}

#[test]
fn the_end_of_a_range_is_not_taken_for_the_end_of_the_file() {
    let server = Server::start(|number, head| {
        if let Some((start, _)) = wanted(head) {
            let range = format!("Content-Range: bytes {start}-{start}/*\r\nContent-Length: 1");
            let head = format!("HTTP/1.1 206 Partial Content\r\n{TAG}{range}\r\n\r\n");
            return [head.as_bytes(), &body(0)[start..=start]].concat();
        }
        let head = format!("HTTP/1.1 200 OK\r\n{TAG}Transfer-Encoding: chunked\r\n\r\n493e0\r\n");
        let answer = [head.as_bytes(), &body(0), b"\r\n0\r\n\r\n"].concat();
        if number == 0 { cut(answer) } else { answer }
    });
    assert!(server.read().expect("whole") == body(0));
}

#[test]
fn no_file_is_said_at_once() {
    let answer = |text: &'static str| Server::start(move |_, _| text.as_bytes().to_vec());
    let missing = answer("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
    assert!(missing.read().expect_err("missing").contains("404 Not Found"));
    assert_eq!(missing.requests().len(), 1);
    let circle = answer("HTTP/1.1 302 Found\r\nLocation: /disk.raw\r\nContent-Length: 0\r\n\r\n");
    assert!(circle.read().expect_err("a circle").contains("redirects"));
}

#[test]
fn an_address_that_is_over_is_asked_for_again() {
    let server = Server::start(|number, head| {
        if head.starts_with("get /disk.raw") {
            let to = format!("Location: /signed-{number}\r\nContent-Length: 0\r\n\r\n");
            return format!("HTTP/1.1 302 Found\r\n{to}").into_bytes();
        }
        match (number, wanted(head)) {
            (1, _) => cut(whole(TAG, &body(0))),
            (2, _) => b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n".to_vec(),
            (_, Some((start, _))) => part(TAG, &body(0), start),
            (_, None) => whole(TAG, &body(0)),
        }
    });
    assert!(server.read().expect("whole") == body(0));
    assert!(server.requests()[4].starts_with("get /signed-3"), "{:?}", server.requests());
}

#[test]
fn only_authorities_of_this_host_are_trusted() {
    let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).expect("made");
    let certificate = made.cert.der().clone();
    let key = made.signing_key.serialize_der();
    let provider = ogee_network::net::crypto_provider();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key.try_into().expect("a key"))
        .expect("a configuration");
    let server = Server::start_with(Some(Arc::new(config)), |_, _| whole(TAG, &body(0)));
    let trusting = |roots: &[CertificateDer]| Client::new(roots, true, Duration::ZERO);
    let other = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).expect("made");
    assert!(server.read_with(trusting(&[certificate]), true).expect("trusted") == body(0));
    let said = server.read_with(trusting(&[other.cert.der().clone()]), true);
    assert!(said.expect_err("an outsider").contains("certificate"));
    let said = server.read_with(trusting(&[]), true).expect_err("nobody is trusted");
    assert!(said.contains("ca-certificates"));
    // From https to http.
    let plain = Server::start(|_, _| whole(TAG, &body(0)));
    let said = plain.read_with(trusting(&[]), true).expect_err("not secure");
    assert!(said.contains("--checksum"), "{said}");
}
