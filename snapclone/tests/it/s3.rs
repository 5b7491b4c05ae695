//! The repository in a bucket: the same life as in a directory, and what goes wrong with servers.
//!
//! The server is moto's (`make moto` installs it), one for each test, on a port that the system
//! chooses; or the one that `OGEE_TEST_S3` names (`HOST:PORT`, with a bucket named `bucket`, and
//! `OGEE_TEST_S3_KEYS`, `ID:SECRET`), as for `make test-all ONLY=radosgw`. Broken and slow servers
//! are played: here by answers that are always the same, in `s3/faults.rs` by a proxy.
//! `s3/fitness.rs` is about servers that lack what backups need.

mod faults;
mod fitness;
mod overtaken;

use crate::support;
use ogee_snapclone::{Backend, RepoErrorKind, Repository, S3Options, collect, verify};
use std::fs::Permissions;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use support::{BLOCK, back_up, device, open};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};

/// A server that ends with the test, unless it is not the test's.
struct Server {
    child: Option<Child>,
    addr: String,
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Server {
    /// Starts one with a bucket named `bucket`.
    fn start() -> Self {
        if let Ok(addr) = std::env::var("OGEE_TEST_S3") {
            return Self { child: None, addr };
        }
        Self::own()
    }

    /// Starts moto's, whatever server is named.
    fn own() -> Self {
        let moto = Self::moto();
        assert_eq!(moto.call("PUT /bucket", ""), "", "the bucket is made");
        moto
    }

    fn moto() -> Self {
        let cache =
            std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache/ogee-moto"));
        let venv = std::env::var_os("OGEE_MOTO").map(PathBuf::from).or(cache).expect("a home");
        let program = venv.join("bin/python");
        assert!(program.exists(), "{} is missing: make moto", program.display());
        // If the test is killed, the pipe closes and the server exits.
        let mut child = Command::new(program)
            .args(["-c", include_str!("s3/moto.py")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("moto starts");
        let port = BufReader::new(child.stdout.take().expect("a pipe")).lines().next();
        let addr = format!("127.0.0.1:{}", port.expect("moto listens").expect("text"));
        Self { child: Some(child), addr }
    }

    /// A call that is not signed; the body of the answer.
    fn call(&self, line: &str, body: &str) -> String {
        let (method, path) = line.split_once(' ').expect("METHOD PATH");
        let mut request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("http://{}{path}", self.addr));
        if line == "POST /" {
            // moto picks the service by the scope of the credential.
            let scope = "AWS4-HMAC-SHA256 Credential=a/20200101/us-east-1/iam/aws4_request";
            request = request
                .header("Authorization", scope)
                .header("Content-Type", "application/x-www-form-urlencoded");
        }
        let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
        let response = agent.run(request.body(body).expect("a request")).expect(line);
        response.into_body().read_to_string().expect("text")
    }

    /// From now on moto trusts nobody but a new user, who may do everything with S3: the user's
    /// keys.
    fn check_keys(&self) -> (String, String) {
        let iam = |what: &str| {
            self.call("POST /", &format!("Version=2010-05-08&UserName=u&Action={what}"))
        };
        iam("CreateUser");
        let keys = iam("CreateAccessKey");
        let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"s3:*","Resource":"*"}]}"#;
        let policy: String = policy.bytes().map(|b| format!("%{b:02x}")).collect();
        iam(&format!("PutUserPolicy&PolicyName=p&PolicyDocument={policy}"));
        self.call("POST /moto-api/reset-auth", "0");
        let value = |name: &str| {
            let (_, rest) = keys.split_once(&format!("<{name}>")).expect("it is there");
            rest.split('<').next().unwrap_or_default().to_owned()
        };
        (value("AccessKeyId"), value("SecretAccessKey"))
    }
}

/// The keys that the server trusts, or any.
fn keys() -> (String, String) {
    let keys = std::env::var("OGEE_TEST_S3_KEYS").unwrap_or_else(|_| "key:secret".to_owned());
    let (id, secret) = keys.split_once(':').expect("ID:SECRET");
    (id.to_owned(), secret.to_owned())
}

/// A file of credentials with the profile `test`.
fn credentials(folder: &Path, (id, secret): &(String, String)) -> PathBuf {
    let file = folder.join(format!("credentials-{id}-{}", secret.len()));
    let text = format!(
        "[default]\naws_access_key_id=wrong\n[test]\naws_access_key_id = {id}\naws_secret_access_key = {secret}\n"
    );
    std::fs::write(&file, text).expect("written");
    std::fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("chmod");
    file
}

fn options(folder: &Path, addr: &str, prefix: &str) -> S3Options {
    S3Options {
        bucket: "bucket".to_owned(),
        prefix: prefix.to_owned(),
        endpoint: Some(format!("http://{addr}")),
        credentials: Some(credentials(folder, &keys())),
        profile: Some("test".to_owned()),
        ..S3Options::default()
    }
}

fn backend(folder: &Path, addr: &str, prefix: &str) -> Backend {
    Backend::s3(&options(folder, addr, prefix)).expect("options")
}

#[tokio::test]
#[ignore = "needs moto"]
async fn the_life_of_a_repository_in_a_bucket() {
    let server = Server::start();
    let folder = tempfile::tempdir().expect("a folder");
    for (prefix, key) in [("", None), ("some/where", Some([3; 32]))] {
        let repo = open(backend(folder.path(), &server.addr, prefix), key).await.expect("opened");
        support::whole_life(&repo).await;
    }
    // More objects than one page of a listing holds: every block differs in one byte.
    let repo = open(backend(folder.path(), &server.addr, "paged"), None).await.expect("opened");
    let mut bytes = vec![0; 1030 * BLOCK];
    for block in 0..1030usize {
        bytes[block * BLOCK..][..8].copy_from_slice(&(block as u64 + 1).to_le_bytes());
    }
    let index = back_up(&repo, &device(&bytes), 1, "s").await.index;
    let report = collect(&repo, Duration::ZERO).await.expect("collected");
    assert_eq!((report.blocks, report.kept_blocks), (0, 1030 + 2));
    let checked = verify(&repo, &index, 1, |_| ()).await.expect("read");
    assert_eq!((checked.blocks, checked.damaged), (1030 + 2, 0));
    repo.remove(index.id).await.expect("removed");
    assert_eq!(collect(&repo, Duration::ZERO).await.expect("collected").blocks, 1030 + 2);
    let mut other = options(folder.path(), &server.addr, "");
    other.bucket = "none".to_owned();
    let missing =
        open(Backend::s3(&other).expect("options"), None).await.expect_err("there is no bucket");
    assert!(
        missing.kind == RepoErrorKind::NoStorage && missing.to_string().contains("bucket"),
        "{missing:?}"
    );
}

/// Against a server that checks them: radosgw, or moto when it is told to.
#[tokio::test]
#[ignore = "needs moto"]
async fn keys_that_the_server_does_not_know_are_distinguished_from_wrong_ones() {
    let server = Server::start();
    let folder = tempfile::tempdir().expect("a folder");
    let (id, secret) = if server.child.is_some() { server.check_keys() } else { keys() };
    let with = |id: &str, secret: &str| {
        let credentials = Some(credentials(folder.path(), &(id.to_owned(), secret.to_owned())));
        Backend::s3(&S3Options { credentials, ..options(folder.path(), &server.addr, "keys") })
            .expect("options")
    };
    let wrong = [
        (id.as_str(), "wrong", "secret key is wrong"),
        ("NOBODY", secret.as_str(), "does not know the access key"),
    ];
    for (id, secret, words) in wrong {
        let error = open(with(id, secret), None).await.expect_err("refused");
        assert!(
            error.kind == RepoErrorKind::Denied && error.to_string().contains(words),
            "{error:?}"
        );
    }
    let repo = open(with(&id, &secret), None).await.expect("opened");
    let index = back_up(&repo, &device(&[7; BLOCK]), 1, "s").await.index;
    assert_eq!(verify(&repo, &index, 1, |_| ()).await.expect("read").damaged, 0);
}

/// What a played server does with a connection's request.
#[derive(Debug, Clone, Copy)]
enum Play {
    Answer(&'static str, &'static str),
    /// A body that ends before its length.
    CutBody,
}

/// A server that answers every request the same way, and counts them.
async fn played(play: Play) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let addr = listener.local_addr().expect("bound");
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::Relaxed);
            let mut head = Vec::new();
            let mut byte = [0];
            while !head.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).await.is_ok() {
                head.push(byte[0]);
            }
            let answer = match play {
                Play::Answer(status, code) => {
                    let body = format!(
                        "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>no</Message></Error>"
                    );
                    format!(
                        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                        body.len()
                    )
                }
                Play::CutBody => {
                    "HTTP/1.1 200 OK\r\nContent-Length: 1000\r\nConnection: close\r\n\r\n{"
                        .to_owned()
                }
            };
            // The client may have gone; the test looks at what it says.
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    (addr, count)
}

#[tokio::test]
async fn what_servers_refuse_is_reported_and_retries_are_bounded() {
    let folder = tempfile::tempdir().expect("a folder");
    let cases = [
        (
            Play::Answer("403 Forbidden", "SignatureDoesNotMatch"),
            RepoErrorKind::Denied,
            "secret key is wrong",
            1,
        ),
        (
            Play::Answer("403 Forbidden", "InvalidAccessKeyId"),
            RepoErrorKind::Denied,
            "access key",
            1,
        ),
        (Play::Answer("403 Forbidden", "QuotaExceeded"), RepoErrorKind::NoSpace, "full", 1),
        (
            Play::Answer("500 Internal Server Error", "InternalError"),
            RepoErrorKind::Unavailable,
            "overloaded",
            6,
        ),
        (Play::CutBody, RepoErrorKind::Unavailable, "ended early", 6),
    ];
    for (play, kind, words, attempts) in cases {
        let (addr, count) = played(play).await;
        let opened = Repository::open(backend(folder.path(), &addr.to_string(), ""), None).await;
        let error = opened.expect_err("refused");
        assert!(error.kind == kind && error.to_string().contains(words), "{play:?}: {error:?}");
        assert_eq!(count.load(Ordering::Relaxed), attempts, "{play:?}");
    }
    // Nothing listens, and no other test can take the port.
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("bound");
    let closed = socket.local_addr().expect("bound").to_string();
    let error =
        Repository::open(backend(folder.path(), &closed, ""), None).await.expect_err("refused");
    assert_eq!(error.kind, RepoErrorKind::Unavailable);
}

#[tokio::test]
async fn options_that_make_no_sense_are_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let good = options(folder.path(), "127.0.0.1:1", "");
    let refused = |options: S3Options| Backend::s3(&options).map(drop).expect_err("refused").kind;
    let unknown = S3Options { profile: Some("none".to_owned()), ..good.clone() };
    let error = open(Backend::s3(&unknown).expect("options"), None).await.expect_err("no keys");
    assert!(error.kind == RepoErrorKind::Denied && error.why.contains("profile"), "{error:?}");
    assert_eq!(
        refused(S3Options { credentials: Some(folder.path().join("none")), ..good.clone() }),
        RepoErrorKind::Denied
    );
    assert_eq!(
        refused(S3Options { ca: Some(folder.path().join("none")), ..good.clone() }),
        RepoErrorKind::NotFound
    );
    let open = credentials(folder.path(), &("open".to_owned(), "secret".to_owned()));
    std::fs::set_permissions(&open, Permissions::from_mode(0o644)).expect("chmod");
    assert_eq!(
        refused(S3Options { credentials: Some(open), ..good.clone() }),
        RepoErrorKind::Denied
    );
    let no_ca = credentials(folder.path(), &keys());
    assert_eq!(refused(S3Options { ca: Some(no_ca), ..good }), RepoErrorKind::Unusable);
}
