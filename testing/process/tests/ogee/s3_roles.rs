//! Keys for S3 from the roles of instances and pods. One played server is both S3 and their source.

use crate::support::program;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

/// Keys are numbered, and have expired already. So each request to S3 needs new ones.
fn answer(head: &str, issued: &mut u32) -> (u16, String) {
    let expiry = "2020-01-01T00:00:00Z";
    let target = head.split(' ').nth(1).expect("a request");
    match target {
        "/latest/api/token" | "/latest/meta-data/iam/security-credentials/" => (200, "role".into()),
        "/container" | "/latest/meta-data/iam/security-credentials/role" => {
            *issued += 1;
            let keys = serde_json::json!({
                "Code": "Success", "AccessKeyId": format!("KEY{issued}"), "SecretAccessKey": "s",
                "Token": "session", "Expiration": expiry,
            });
            (200, keys.to_string())
        }
        "/" => {
            *issued += 1;
            let keys = format!(
                "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                <AccessKeyId>KEY{issued}</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
                <SessionToken>session</SessionToken><Expiration>{expiry}</Expiration>\
                </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
            );
            (200, keys)
        }
        _ if !head.contains("x-amz-security-token: session") => (404, String::new()),
        // This makes the client list the bucket, in a second request.
        _ if !target.contains("list-type") => (404, String::new()),
        _ => {
            let key = head.split_once("Credential=").and_then(|(_, rest)| rest.split('/').next());
            (403, format!("<Error><Code>Saw{}</Code></Error>", key.expect("signed")))
        }
    }
}

fn serve(mut stream: &TcpStream, issued: &mut u32) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.read_exact(&mut vec![0; length.unwrap_or(0)])?;
    let (status, body) = answer(&head, issued);
    let headers = "connection: close\r\nx-aws-ec2-metadata-token-ttl-seconds: 21600";
    write!(
        stream,
        "HTTP/1.1 {status} -\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// What `ogee backup ls` says with only these variables. `URL` stands for the server.
fn said_with(variables: &[(&str, &str)]) -> String {
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", server.local_addr().expect("bound"));
    std::thread::spawn(move || {
        let mut issued = 0;
        server.incoming().try_for_each(|stream| serve(&stream?, &mut issued))
    });
    let home = tempfile::tempdir().expect("a folder");
    std::fs::write(home.path().join("token"), "of the pod").expect("written");
    let output = Command::new(program())
        .args(["backup", "ls", "--repo", "s3://bucket", "--endpoint", &url])
        .current_dir(home.path())
        .env_clear()
        .env("HOME", home.path())
        .env("OGEE_CLIENT_CONF", "client.conf")
        .envs(variables.iter().map(|(name, value)| (name, value.replace("URL", &url))))
        .output();
    String::from_utf8(output.expect("ogee runs").stderr).expect("text")
}

#[test]
fn the_role_of_a_pod_gives_keys_and_renews_them() {
    let container = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", "URL/container")];
    let web_identity = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "token"),
        ("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/backup"),
        ("AWS_ENDPOINT_URL_STS", "URL"),
    ];
    for said in [said_with(&container), said_with(&web_identity)] {
        assert!(said.contains("SawKEY2"), "{said}");
    }
}

#[test]
fn the_role_of_an_instance_gives_keys() {
    let said = said_with(&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", "URL")]);
    assert!(said.contains("SawKEY"), "{said}");
}

#[test]
fn a_host_without_keys_or_role_is_told_so_in_one_line() {
    let said = said_with(&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1")]);
    assert!(said.contains("set AWS_ACCESS_KEY_ID") && said.lines().count() == 1, "{said}");
}
