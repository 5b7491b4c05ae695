//! NBD under TLS: real clients (libnbd, its tools, QEMU's tools) with certificates of
//! `ogee access tls`, and those that must not be let in.
//!
//! GnuTLS is on the other side, so this is also the test that our certificates suit it.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::{NbdServer, client, script};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::path::{Path, PathBuf};

const MIB: usize = 1 << 20;

fn text(path: &Path) -> &str {
    path.to_str().expect("scratch paths are plain")
}

/// Folders with certificates, made by `ogee access tls`.
struct Certificates {
    /// Of the server, for 127.0.0.1.
    server: PathBuf,
    /// Of a client of the same authority.
    client: PathBuf,
    /// Trusts the server's authority, and has a certificate of another one.
    outsider: PathBuf,
    /// Trusts the server's authority, and has no certificate.
    anonymous: PathBuf,
    /// Has a certificate of the server's authority, and trusts another one.
    distrusting: PathBuf,
}

impl Certificates {
    fn make(cluster: &Cluster) -> Result<Self> {
        let at = |name: &str| cluster.folder().join(name);
        let [ca, other, server, good, foreign] =
            ["ca", "other", "server", "client", "foreign"].map(at);
        cluster.ok(&["access", "tls", "authority", text(&ca)])?;
        cluster.ok(&["access", "tls", "authority", text(&other)])?;
        cluster.ok(&[
            "access",
            "tls",
            "server",
            "127.0.0.1",
            "localhost",
            "--authority",
            text(&ca),
            "--out",
            text(&server),
        ])?;
        cluster.ok(&["access", "tls", "client", "--authority", text(&ca), "--out", text(&good)])?;
        cluster.ok(&[
            "access",
            "tls",
            "client",
            "--authority",
            text(&other),
            "--out",
            text(&foreign),
        ])?;
        let mix = |name: &str, authority: &Path, own: Option<&Path>| -> Result<PathBuf> {
            let folder = at(name);
            std::fs::create_dir(&folder)?;
            std::fs::copy(authority.join("ca.pem"), folder.join("ca-cert.pem"))?;
            for file in ["client-cert.pem", "client-key.pem"] {
                own.map(|own| std::fs::copy(own.join(file), folder.join(file))).transpose()?;
            }
            Ok(folder)
        };
        Ok(Self {
            outsider: mix("outsider", &ca, Some(&foreign))?,
            anonymous: mix("anonymous", &ca, None)?,
            distrusting: mix("distrusting", &other, Some(&good))?,
            server,
            client: good,
        })
    }

    /// The URI, with what a good client shows.
    fn shown(&self, uri: &str) -> String {
        let first = if uri.contains('?') { '&' } else { '?' };
        format!("{uri}{first}tls-certificates={}", text(&self.client))
    }
}

/// The value of a metric that must exist.
fn metric(page: &str, name: &str) -> Result<u64> {
    ogee_testkit::metrics::value(page, name).with_context(|| format!("no {name} in {page}"))
}

fn port(uri: &str) -> Result<&str> {
    uri.rsplit_once(':')
        .and_then(|(_, rest)| rest.split('/').next())
        .with_context(|| format!("no port in {uri}"))
}

#[test]
#[ignore = "system test"]
fn libnbd_and_its_tools_under_tls() -> Result<()> {
    let cluster = Cluster::start("nbd-tls-libnbd", 3, 1)?;
    cluster.logs().expect("NBD connection closed");
    let certificates = Certificates::make(&cluster)?;
    cluster.ok(&["volume", "create", "rw", "--size", "3G"])?;
    cluster.ok(&["volume", "create", "ro", "--size", "64M"])?;
    cluster.ok(&["snapshot", "create", "ro@s"])?;
    let tls = ["rw", "ro@s", "ro", "--server-tls", text(&certificates.server)];
    let server = NbdServer::start(&cluster, "nbd-tls-libnbd-1", &tls)?;
    ensure!(server.tcp("rw")?.starts_with("nbds://127.0.0.1:"), "{}", server.tcp("rw")?);
    ensure!(server.unix("rw")?.starts_with("nbds+unix:///rw?"), "{}", server.unix("rw")?);
    let source = cluster.folder().join("source");
    let back = cluster.folder().join("back");
    let mut data = vec![0; 64 * MIB];
    StdRng::seed_from_u64(7).fill_bytes(&mut data[..20 * MIB]);
    std::fs::write(&source, &data)?;
    for uri in [server.tcp("ro")?, server.unix("ro")?] {
        let uri = certificates.shown(&uri);
        client("nbdcopy", &[text(&source), &uri])?;
        client("nbdcopy", &["--connections=4", &uri, text(&back)])?;
        client("cmp", &[&source, &back])?;
        let info: serde_json::Value = serde_json::from_str(&client("nbdinfo", &["--json", &uri])?)?;
        ensure!(info["TLS"] == true && info["exports"][0]["export-size"] == 64 * MIB, "{info}");
    }
    server.stop()?;

    // Two exports, as the script wants it.
    let tls = [
        "rw",
        "ro@s",
        "--server-tls",
        text(&certificates.server),
        "--metrics-listen",
        "127.0.0.1:0",
    ];
    let server = NbdServer::start(&cluster, "nbd-tls-libnbd-2", &tls)?;
    let size = (3_u64 << 30).to_string();
    let file = script("nbd-commands.py");
    let rw = certificates.shown(&server.tcp("rw")?);
    let ro = certificates.shown(&server.tcp("ro@s")?);
    let said = client("/usr/bin/python3", &[text(&file), &rw, &ro, &size])?;
    ensure!(said.ends_with("ok\n"), "{said}");
    // Every command was used, with and without success.
    let page = server.metrics()?;
    for command in ["read", "write", "flush", "trim", "write_zeroes", "cache", "block_status"] {
        for name in ["requests", "request_bytes", "request_microseconds"] {
            let count = metric(&page, &format!("ogee_nbd_{name}_total{{command=\"{command}\"}}"))?;
            ensure!(
                count > 0 || (command, name) == ("flush", "request_bytes"),
                "{name} of {command}: {page}"
            );
        }
        let errors =
            metric(&page, &format!("ogee_nbd_request_errors_total{{command=\"{command}\"}}"))?;
        ensure!(errors > 0 || ["flush", "cache"].contains(&command), "errors of {command}: {page}");
    }
    let connections = metric(&page, "ogee_nbd_connections_total")?;
    ensure!(
        connections > 6 && metric(&page, "ogee_nbd_tls_connections_total")? == connections,
        "{page}"
    );
    ensure!(metric(&page, "ogee_nbd_connections_refused_total")? == 0, "{page}");
    wait::for_value("no request in flight", || {
        Ok((metric(&server.metrics()?, "ogee_nbd_requests_in_flight")? == 0).then_some(()))
    })?;
    metric(&page, "ogee_nbd_connections_open")?;
    let writes = r#"ogee_volume_ios_total{volume="rw",domain="",kind="write"}"#;
    ensure!(metric(&page, writes)? > 0, "{page}");
    ensure!(!server.output().text().contains("WARN"), "{}", server.output().text());
    server.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn outsiders_are_refused_and_the_others_go_on() -> Result<()> {
    let cluster = Cluster::start("nbd-tls-outsiders", 3, 1)?;
    cluster.logs().expect("NBD connection closed");
    let certificates = Certificates::make(&cluster)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let tls =
        ["disk", "--server-tls", text(&certificates.server), "--metrics-listen", "127.0.0.1:0"];
    let server = NbdServer::start(&cluster, "nbd-tls-outsiders", &tls)?;
    let file = script("nbd-tls.py");
    let uri = server.tcp("disk")?;
    let Certificates { client: good, outsider, anonymous, distrusting, .. } = &certificates;
    let arguments = [
        text(&file),
        "127.0.0.1",
        port(&uri)?,
        "disk",
        text(good),
        text(outsider),
        text(anonymous),
        text(distrusting),
    ];
    let said = client("/usr/bin/python3", &arguments)?;
    eprintln!("{said}");
    ensure!(said.ends_with("ok\n"), "{said}");
    for reason in [
        "the peer's certificate is not signed by an authority in ca.pem",
        "the peer presented no certificate",
        // GnuTLS ends a handshake with a server that it does not trust without an alert, and
        // libnbd the connection.
        "TLS handshake: ",
        "TLS is required, but the client did not start it",
    ] {
        wait::for_value(&format!("{reason:?} in the log"), || {
            Ok(server.output().text().contains(reason).then_some(()))
        })?;
    }
    // Three outsiders and one that knows nothing of TLS; what was sent behind STARTTLS counts as
    // one or the other.
    wait::for_value("failures by stage", || {
        let page = server.metrics()?;
        let failed = |stage: &str| {
            metric(&page, &format!("ogee_nbd_connections_failed_total{{stage=\"{stage}\"}}"))
        };
        let all = (failed("tls")?, failed("handshake")?, failed("transmission")?);
        Ok(matches!(all, (3, 2, 0) | (4, 1, 0)).then_some(()))
    })?;
    // Clients that know nothing of TLS.
    let clear = uri.replace("nbds://", "nbd://");
    for program in ["nbdinfo", "nbdcopy"] {
        let arguments = if program == "nbdinfo" {
            vec![clear.as_str()]
        } else {
            vec![clear.as_str(), "/dev/null"]
        };
        ensure!(client(program, &arguments).is_err(), "{program} was let in");
    }
    let refused = client("qemu-img", &["info", &clear]).expect_err("in the clear").to_string();
    ensure!(refused.contains("TLS"), "{refused}");
    server.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn qemu_tools_under_tls() -> Result<()> {
    let cluster = Cluster::start("nbd-tls-qemu", 3, 1)?;
    cluster.logs().expect("NBD connection closed");
    let certificates = Certificates::make(&cluster)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let server = NbdServer::start(
        &cluster,
        "nbd-tls-qemu",
        &["disk", "--server-tls", text(&certificates.server)],
    )?;
    let uri = server.tcp("disk")?;
    let object =
        |folder: &Path| format!("tls-creds-x509,id=tls,endpoint=client,dir={}", text(folder));
    let good = object(&certificates.client);
    let image = format!("driver=nbd,host=127.0.0.1,port={},export=disk,tls-creds=tls", port(&uri)?);
    let source = cluster.folder().join("source");
    let mut data = vec![0; 64 * MIB];
    StdRng::seed_from_u64(8).fill_bytes(&mut data[..10 * MIB]);
    std::fs::write(&source, &data)?;
    let target = ["--object", good.as_str(), "--target-image-opts"];
    let convert = [&["convert", "-n", "-f", "raw"][..], &target, &[text(&source), &image]].concat();
    client("qemu-img", &convert)?;
    let source_image = format!("driver=raw,file.driver=file,file.filename={}", text(&source));
    client("qemu-img", &["compare", "--object", &good, "--image-opts", &image, &source_image])?;
    let io = [
        "--object",
        good.as_str(),
        "--image-opts",
        "-c",
        "write -P 5 1M 2M",
        "-c",
        "flush",
        "-c",
        "read -P 5 1M 2M",
        &image,
    ];
    let said = client("qemu-io", &io)?;
    ensure!(!said.contains("fail"), "{said}");
    for (who, folder) in
        [("outsider", &certificates.outsider), ("distrusting", &certificates.distrusting)]
    {
        let refused =
            client("qemu-img", &["info", "--object", &object(folder), "--image-opts", &image]);
        ensure!(refused.is_err(), "{who} was let in: {refused:?}");
    }
    client("qemu-img", &["info", "--object", &good, "--image-opts", &image])?;
    let listed = client(
        "qemu-nbd",
        &["--list", "-b", "127.0.0.1", "-p", port(&uri)?, "--object", &good, "--tls-creds", "tls"],
    )?;
    ensure!(listed.contains("disk"), "{listed}");
    server.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn modes_and_bad_certificates() -> Result<()> {
    let cluster = Cluster::start("nbd-tls-modes", 3, 1)?;
    cluster.logs().expect("NBD connection closed");
    let certificates = Certificates::make(&cluster)?;
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    let folder = text(&certificates.server);
    let size = |uri: &str| client("nbdinfo", &["--size", uri]);

    // By TCP with TLS only, by the socket in the clear as well.
    let server = NbdServer::start(
        &cluster,
        "nbd-tls-modes-1",
        &["disk", "--server-tls", folder, "--tls-mode", "tcp"],
    )?;
    let tcp = server.tcp("disk")?;
    let unix = server.unix("disk")?;
    ensure!(unix.starts_with("nbd+unix") && tcp.starts_with("nbds:"), "{unix} {tcp}");
    for uri in
        [unix.clone(), certificates.shown(&unix.replace("nbd+", "nbds+")), certificates.shown(&tcp)]
    {
        ensure!(size(&uri)? == "67108864\n", "{uri}");
    }
    ensure!(size(&tcp.replace("nbds:", "nbd:")).is_err(), "TCP in the clear");
    server.stop()?;

    let server = NbdServer::start(
        &cluster,
        "nbd-tls-modes-2",
        &["disk", "--server-tls", folder, "--tls-mode", "allowed"],
    )?;
    let clear = server.tcp("disk")?;
    for uri in [clear.clone(), certificates.shown(&clear.replace("nbd:", "nbds:"))] {
        ensure!(size(&uri)? == "67108864\n", "{uri}");
    }
    server.stop()?;

    let server = NbdServer::start(
        &cluster,
        "nbd-tls-modes-3",
        &["disk", "--server-tls", folder, "--tls-anonymous"],
    )?;
    let anonymous =
        format!("{}?tls-certificates={}", server.tcp("disk")?, text(&certificates.anonymous));
    ensure!(size(&anonymous)? == "67108864\n", "without a certificate");
    server.stop()?;

    let socket = cluster.folder().join("s");
    let serve = |more: &[&'static str], dir: &str| -> Result<String> {
        let arguments =
            [&["daemon", "nbd", "disk", "--socket", text(&socket)][..], more, &[dir]].concat();
        cluster.refused(&arguments)
    };
    for (dir, word) in
        [(certificates.client.as_path(), "for clients"), (Path::new("/nowhere"), "/nowhere/ca.pem")]
    {
        let line = serve(&["--server-tls"], text(dir))?;
        ensure!(line.contains(word) && line.contains("ogee access tls server"), "{line}");
    }
    // The key of another certificate.
    std::fs::copy(certificates.client.join("key.pem"), certificates.server.join("key.pem"))?;
    let line = serve(&["--server-tls"], folder)?;
    ensure!(line.contains(folder), "{line}");
    cluster.shut_down()
}
