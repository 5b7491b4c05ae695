//! A new bucket with versions and Object Lock on a real server, and restricted users of it.
//!
//! The server is a MinIO that ends with the test, or the radosgw of `make test-all ONLY=radosgw`.
//! The path of a test that uses it must contain `minio`: make skips those if it cannot install the
//! server.

#![allow(dead_code)] // each test uses a part of it

use super::{Backend, S3Options};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Child, Command, Stdio};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts");

pub(crate) struct LockedBucket {
    pub name: String,
    /// `host:port`.
    pub addr: String,
    variables: HashMap<String, String>,
    server: Option<Child>,
    folder: tempfile::TempDir,
}

impl Drop for LockedBucket {
    fn drop(&mut self) {
        // This closes the script's input, which ends it.
        let _ = self.server.as_mut().map(Child::wait);
    }
}

impl LockedBucket {
    /// New versions get no lock until [`LockedBucket::lock_for_a_day`].
    pub(crate) fn new() -> Self {
        let mut variables: HashMap<_, _> = std::env::vars().collect();
        let is_given = variables.get("OGEE_TEST_S3_SERVER").is_some_and(|name| name == "radosgw");
        let server = (!is_given).then(|| start_minio(&mut variables));
        let bucket = Self {
            name: format!("locked-{:x}", rand::random::<u64>()),
            addr: variables.get("OGEE_TEST_S3").expect("MinIO starts").clone(),
            variables,
            server,
            folder: tempfile::tempdir().expect("a folder"),
        };
        bucket.configure("", "x-amz-bucket-object-lock-enabled: true", "");
        bucket
    }

    /// Sets the shortest default lock that S3 has.
    pub(crate) fn lock_for_a_day(&self) {
        let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
            <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
            </ObjectLockConfiguration>";
        self.configure("?object-lock=", "Content-Type: text/xml", rule);
    }

    fn configure(&self, query: &str, header: &str, body: &str) {
        output(
            Command::new("curl")
                .args(["--silent", "--fail-with-body", "--noproxy", "*", "--request", "PUT"])
                .args(["--aws-sigv4", "aws:amz:us-east-1:s3"])
                .args(["--user", &self.variables["OGEE_TEST_S3_KEYS"]])
                .args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
                .args(["--header", header, "--data-binary", body])
                .arg(format!("http://{}/{}{query}", self.addr, self.name)),
        );
    }

    /// A new user with this IAM policy. The prefix is `ogee`.
    pub(crate) fn user(&self, policy: &str) -> S3Options {
        let name = format!("user{:x}", rand::random::<u32>());
        let file = self.folder.path().join(&name);
        let policy_file = file.with_extension("json");
        std::fs::write(&policy_file, policy).expect("written");
        let mut script = Command::new(format!("{SCRIPTS}/s3-user.sh"));
        let keys = output(script.arg(&name).arg(&policy_file).envs(&self.variables));
        let (id, secret) = keys.split_once(':').expect("ID:SECRET");
        let created = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&file);
        let text = format!("[test]\naws_access_key_id={id}\naws_secret_access_key={secret}");
        created.and_then(|mut file| file.write_all(text.as_bytes())).expect("written");
        S3Options {
            bucket: self.name.clone(),
            prefix: "ogee".to_owned(),
            endpoint: Some(format!("http://{}", self.addr)),
            credentials: Some(file),
            profile: Some("test".to_owned()),
            ..S3Options::default()
        }
    }

    /// The bucket for a new user who may do only these actions, such as `s3:GetObject`.
    pub(crate) fn allowing(&self, actions: &[&str]) -> Backend {
        let policy = serde_json::json!({
            "Version": "2012-10-17",
            "Statement": [{"Effect": "Allow", "Action": actions, "Resource": "arn:aws:s3:::*"}],
        });
        Backend::s3(&self.user(&policy.to_string())).expect("valid options")
    }
}

fn start_minio(variables: &mut HashMap<String, String>) -> Child {
    let mut server = Command::new(format!("{SCRIPTS}/minio.sh"))
        .args(["sh", "-c", "env | grep -E '^(OGEE_TEST|MC)_'; echo; cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the script starts");
    for line in BufReader::new(server.stdout.as_mut().expect("a pipe")).lines() {
        let line = line.expect("text");
        let Some((name, value)) = line.split_once('=') else { break };
        variables.insert(name.to_owned(), value.to_owned());
    }
    server
}

fn output(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{:?}: {output:?}", command.get_program());
    String::from_utf8(output.stdout).expect("text")
}
