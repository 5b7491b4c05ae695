//! Checks, describes and encrypts the endpoint of a notification target.
//!
//! The key is derived from the key of the cluster's certificate authority, which storage hosts keep
//! outside the metadata. So a copy of the metadata alone does not reveal an endpoint. A sealed
//! endpoint is a random nonce of 12 bytes, the protobuf message under AES-256-GCM, and the tag.

use crate::call::error::{CallError, Result};
use crate::call::names::require;
use lettre::message::Mailbox;
use ogee_mds_machine::notify::rows::SealedEndpoint;
use ogee_proto::access::{TicketKey, random_secret};
use ogee_proto::mds::notify_endpoint::Kind;
use ogee_proto::mds::{MailEndpoint, MailTls, NotifyEndpoint};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ureq::http::Uri;

const ENDPOINT_BYTES_MAX: usize = 8192;

/// Checks an endpoint, and returns a description without its secrets. Errors do not quote it.
pub(super) fn describe(endpoint: &NotifyEndpoint) -> Result<String> {
    require(endpoint.encoded().len() <= ENDPOINT_BYTES_MAX, "target", "at most 8 KiB in all")?;
    match &endpoint.kind {
        Some(Kind::Webhook(webhook)) => {
            let url = webhook.url.parse::<Uri>().ok();
            let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
            let host = url.as_ref().and_then(Uri::host).filter(|host| !host.is_empty());
            let wanted = "a URL that begins with https:// or http://";
            Ok(format!(
                "webhook at {}",
                host.ok_or(CallError::Argument { what: "webhook", wanted })?
            ))
        }
        Some(Kind::Mail(mail)) => describe_mail(mail),
        None => Err(CallError::Argument { what: "target", wanted: "a webhook or a mail address" }),
    }
}

fn describe_mail(mail: &MailEndpoint) -> Result<String> {
    let is_address = |text: &String| text.parse::<Mailbox>().is_ok();
    let wanted = "an address such as ops@example.org";
    require(!mail.to.is_empty() && mail.to.iter().all(is_address), "recipient", wanted)?;
    require(is_address(&mail.from), "sender", wanted)?;
    let wanted = "HOST or HOST:PORT";
    let server = mail_server(mail).ok_or(CallError::Argument { what: "mail server", wanted });
    let (host, port) = server?;
    let wanted = "both a user and a password, or neither";
    require(mail.user.is_empty() == mail.password.is_empty(), "login", wanted)?;
    let wanted = "a password is sent only over TLS, so choose starttls or implicit";
    require(mail.user.is_empty() || mail.tls() != MailTls::Off, "login", wanted)?;
    Ok(format!("mail to {} through {host}:{port}", mail.to.join(", ")))
}

/// The server's host and port; `None` if they are malformed. An IPv6 address keeps its brackets.
pub(super) fn mail_server(mail: &MailEndpoint) -> Option<(&str, u16)> {
    let usual_port = match mail.tls() {
        MailTls::Starttls => 587,
        MailTls::Implicit => 465,
        MailTls::Off => 25,
        MailTls::Unspecified => return None,
    };
    let (host, port) = match mail.server.rsplit_once(':') {
        Some((host, port)) if !mail.server.ends_with(']') => (host, port.parse().ok()?),
        _ => (&mail.server[..], usual_port),
    };
    let is_name = host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    let inside = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_ipv6 = inside.is_some_and(|ip| ip.parse::<std::net::Ipv6Addr>().is_ok());
    (!host.is_empty() && port != 0 && (is_name || is_ipv6)).then_some((host, port))
}

fn cipher(key: &TicketKey) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, &key.subkey("notification targets"));
    LessSafeKey::new(key.expect("a subkey has 32 bytes"))
}

pub(super) fn seal(key: &TicketKey, endpoint: &NotifyEndpoint) -> SealedEndpoint {
    let nonce: [u8; NONCE_LEN] = *random_secret().first_chunk().expect("a secret has 16 bytes");
    let mut bytes = endpoint.encoded();
    cipher(key)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
        .expect("an endpoint is short");
    SealedEndpoint([&nonce[..], &bytes].concat())
}

/// Decrypts an endpoint. Returns `None` if it was encrypted with another key.
pub(super) fn open(key: &TicketKey, sealed: &SealedEndpoint) -> Option<NotifyEndpoint> {
    let (nonce, rest) = sealed.0.split_first_chunk()?;
    let mut bytes = rest.to_vec();
    let nonce = Nonce::assume_unique_for_key(*nonce);
    NotifyEndpoint::decoded(cipher(key).open_in_place(nonce, Aad::empty(), &mut bytes).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::access::Authority;
    use ogee_proto::mds::WebhookEndpoint;

    fn webhook(url: &str) -> NotifyEndpoint {
        NotifyEndpoint { kind: Some(Kind::Webhook(WebhookEndpoint { url: url.into() })) }
    }

    fn mail(edit: impl FnOnce(&mut MailEndpoint)) -> NotifyEndpoint {
        let mut mail = MailEndpoint {
            server: "smtp.example.org".into(),
            tls: MailTls::Starttls.into(),
            user: "ann".into(),
            password: "s3cret".into(),
            from: "Ogee <ogee@example.org>".into(),
            to: vec!["ops@example.org".into()],
        };
        edit(&mut mail);
        NotifyEndpoint { kind: Some(Kind::Mail(mail)) }
    }

    #[test]
    fn only_the_clusters_own_key_reveals_a_secret() {
        let [own, other] = [(); 2].map(|()| Authority::generate().unwrap().tickets().clone());
        for endpoint in [webhook("https://u:s3cret@example.org/s3cret?s3cret"), mail(|_| {})] {
            let sealed = seal(&own, &endpoint);
            let shown = format!("{endpoint:?} {}", describe(&endpoint).unwrap());
            assert!(!(shown + &String::from_utf8_lossy(&sealed.0)).contains("s3cret"));
            assert_eq!(open(&other, &sealed), None);
            assert_eq!(open(&own, &sealed), Some(endpoint));
        }
    }

    #[test]
    fn malformed_endpoints_are_refused() {
        let described = describe(&mail(|it| it.server = "[::1]".into())).unwrap();
        assert_eq!(described, "mail to ops@example.org through [::1]:587");
        for endpoint in [
            webhook("example.org/hook"),
            webhook("file:///etc/passwd"),
            mail(|it| it.server = "smtp://ann:s3cret@example.org".into()),
            mail(|it| it.server = "example.org:0".into()),
            mail(|it| it.to.push("ops".into())),
            mail(|it| it.from += "\r\nBcc: eve@example.org"),
            mail(|it| it.password.clear()),
            mail(|it| it.set_tls(MailTls::Off)),
        ] {
            assert!(describe(&endpoint).is_err(), "{endpoint:?}");
        }
    }
}
