//! Delivers one message over HTTP or SMTP.
//!
//! Invariant: an error's text goes into status and logs, so it never contains a URL, a password or
//! the body of an HTTP response, which might quote the URL.

use super::endpoint::mail_server;
use super::message::Message;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{SmtpTransport, Transport as _};
use ogee_proto::mds::notify_endpoint::Kind;
use ogee_proto::mds::{MailEndpoint, MailTls, NotifyEndpoint};
use std::error::Error;
use std::time::Duration;
use tokio::sync::oneshot;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

const ERROR_BYTES_MAX: usize = 200;

/// Sends a message, and waits at most `limit` for the receiver to accept it. The error says why it
/// did not. After a timeout, the message may still arrive.
pub(super) async fn deliver(
    endpoint: NotifyEndpoint,
    message: Message,
    limit: Duration,
) -> Result<(), String> {
    let (sender, outcome) = oneshot::channel();
    let send = move || {
        let sent = match &endpoint.kind {
            Some(Kind::Webhook(webhook)) => post(&webhook.url, &message, limit),
            Some(Kind::Mail(account)) => mail(account, &message, limit).map_err(|error| {
                let text = error.to_string();
                if account.password.is_empty() {
                    text
                } else {
                    text.replace(&account.password, "*")
                }
            }),
            None => Err("a newer version of Ogee has added this target".to_owned()),
        };
        let _ = sender.send(sent);
    };
    // Use a separate thread and not the runtime's blocking pool. Otherwise the node's shutdown
    // would wait for a hung receiver.
    std::thread::Builder::new().name("notify".into()).spawn(send).map_err(|e| e.to_string())?;
    match tokio::time::timeout(limit, outcome).await {
        Ok(Ok(sent)) => sent.map_err(|why| {
            why[..why.floor_char_boundary(ERROR_BYTES_MAX)].replace(char::is_control, " ")
        }),
        _ => Err(no_answer(limit)),
    }
}

fn no_answer(limit: Duration) -> String {
    format!("the receiver did not answer within {} s", limit.as_secs())
}

fn post(url: &str, message: &Message, limit: Duration) -> Result<(), String> {
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots = roots.iter().map(|der| Certificate::from_der(der).to_owned());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::from(roots))
        .unversioned_rustls_crypto_provider(ogee_network::net::crypto_provider())
        .build();
    let agent = ureq::Agent::config_builder()
        .tls_config(tls)
        .timeout_global(Some(limit))
        .http_status_as_error(false)
        // A redirect would turn the request into a GET, and a login page would then count as
        // success.
        .max_redirects(0)
        .user_agent(concat!("ogee/", env!("CARGO_PKG_VERSION")))
        .build()
        .new_agent();
    match agent.post(url).content_type("application/json").send(&message.json) {
        Ok(response) if response.status().is_success() => Ok(()),
        Ok(response) => Err(format!("the receiver answered {}", response.status())),
        Err(ureq::Error::Timeout(_)) => Err(no_answer(limit)),
        Err(ureq::Error::BadUri(_)) => Err("the URL is malformed".to_owned()),
        Err(ureq::Error::Io(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string().replace(url, "the URL")),
    }
}

fn mail(account: &MailEndpoint, message: &Message, limit: Duration) -> Result<(), Box<dyn Error>> {
    let mut mail = lettre::Message::builder()
        .from(account.from.parse()?)
        .subject(&message.subject)
        .message_id(Some(format!(
            "<{}@{}>",
            hex::encode(crate::identity::random_id()),
            message.sender
        )))
        .header(ContentType::TEXT_PLAIN);
    for recipient in &account.to {
        mail = mail.to(recipient.parse()?);
    }
    let (host, port) = mail_server(account).ok_or("the mail server's address is malformed")?;
    let host = host.trim_matches(['[', ']']);
    let tls = match account.tls() {
        MailTls::Off => Tls::None,
        MailTls::Implicit => Tls::Wrapper(TlsParameters::new(host.into())?),
        MailTls::Starttls | MailTls::Unspecified => Tls::Required(TlsParameters::new(host.into())?),
    };
    // The builder is "dangerous" only because it has no TLS until it is given one.
    let mut transport = SmtpTransport::builder_dangerous(host)
        .port(port)
        .tls(tls)
        .hello_name(ClientId::Domain(message.sender.clone()))
        .timeout(Some(limit));
    if !account.user.is_empty() {
        transport =
            transport.credentials(Credentials::new(account.user.clone(), account.password.clone()));
    }
    transport.build().send(&mail.body(message.body.clone())?)?;
    Ok(())
}
