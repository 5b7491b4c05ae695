//! `ogee cluster notify`: the webhooks and mail addresses to which the cluster reports its
//! problems.

use crate::output::{date, or_dash, table};
use crate::{Context, Result, names};
use clap::{ArgGroup, Args, Subcommand};
use ogee_cli_support::duration::SECONDS;
use ogee_cli_support::fail::{self, ErrorContext, OnFile};
use ogee_proto::mds::notify_endpoint::Kind;
use ogee_proto::mds::{
    AddNotifyTargetRequest, MailEndpoint, MailTls, NotifyEndpoint, NotifyTarget,
    NotifyTargetRequest, Severity, WebhookEndpoint,
};
use serde_json::json;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};

/// More than any URL or password that the MDS accepts.
const SECRET_BYTES_MAX: u64 = 16 << 10;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum NotifyCommand {
    /// Send problems and failed backups to a webhook or by mail from now on
    #[command(after_help = "Examples:\n  \
        ogee cluster notify add chat --webhook-file url.txt\n  \
        ogee cluster notify add ops --mail ops@example.org --mail-from ogee@example.org --smtp smtp.example.org \
        --smtp-user ogee --smtp-password-file password.txt\n\n\
        The cluster stores the URL or password encrypted, so you can delete the file afterwards.")]
    Add(Box<AddArgs>),
    /// List the targets, and whether their last delivery failed
    #[command(after_help = "Example:\n  ogee cluster notify ls --json")]
    Ls,
    /// Have the MDS leader send a test message now
    #[command(after_help = "Example:\n  ogee cluster notify test chat")]
    Test {
        /// The target
        #[arg(value_parser = names::plain)]
        name: String,
    },
    /// Remove a target
    #[command(after_help = "Example:\n  ogee cluster notify rm chat")]
    Rm {
        /// The target
        #[arg(value_parser = names::plain)]
        name: String,
    },
}

#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("endpoint").required(true).args(["webhook", "webhook_file", "mail"]))]
pub(crate) struct AddArgs {
    /// A name for the target
    #[arg(value_parser = names::plain)]
    name: String,
    /// POST each message as JSON to this URL. For a secret URL use --webhook-file, because other
    /// users of this host can see the command line
    #[arg(long, value_name = "URL")]
    webhook: Option<String>,
    /// Read the webhook's URL from this file; - is standard input
    #[arg(long, value_name = "FILE")]
    webhook_file: Option<PathBuf>,
    /// Send mail to this address; can be repeated
    #[arg(long, value_name = "ADDRESS", requires_all = ["from", "smtp"])]
    mail: Vec<String>,
    /// The sender's address
    #[arg(long = "mail-from", value_name = "ADDRESS", conflicts_with_all = WEBHOOK)]
    from: Option<String>,
    /// The mail server. The default port is 587, 465 or 25, according to --smtp-tls
    #[arg(long, value_name = "HOST[:PORT]", conflicts_with_all = WEBHOOK)]
    smtp: Option<String>,
    /// How the connection to the mail server is encrypted
    #[arg(long, value_name = "MODE", default_value = "starttls", conflicts_with_all = WEBHOOK)]
    #[arg(value_parser = ["starttls", "implicit", "off"])]
    smtp_tls: String,
    /// Log in to the mail server as this user
    #[arg(long, value_name = "USER", requires = "smtp_password_file", conflicts_with_all = WEBHOOK)]
    smtp_user: Option<String>,
    /// Read that user's password from this file; - is standard input
    #[arg(long, value_name = "FILE", requires = "smtp_user", conflicts_with_all = WEBHOOK)]
    smtp_password_file: Option<PathBuf>,
    /// Send only problems of at least this severity. A failed backup counts as at-risk
    #[arg(long, value_name = "SEVERITY", default_value = "served")]
    #[arg(value_parser = ["served", "at-risk", "stalled"])]
    min_severity: String,
    /// Send a problem only after it has lasted this long
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = SECONDS.parser::<u32>(1..=86_400))]
    delay: u32,
}

const WEBHOOK: [&str; 2] = ["webhook", "webhook_file"];

impl AddArgs {
    fn request(self) -> Result<AddNotifyTargetRequest> {
        let from_file = self.webhook_file.as_deref().map(read_secret).transpose()?;
        let password = self.smtp_password_file.as_deref().map(read_secret).transpose()?;
        let kind = match self.webhook.or(from_file) {
            Some(url) => Kind::Webhook(WebhookEndpoint { url }),
            None => Kind::Mail(MailEndpoint {
                server: self.smtp.unwrap_or_default(),
                tls: MailTls::parse(&self.smtp_tls).unwrap_or_default().into(),
                user: self.smtp_user.unwrap_or_default(),
                password: password.unwrap_or_default(),
                from: self.from.unwrap_or_default(),
                to: self.mail,
            }),
        };
        Ok(AddNotifyTargetRequest {
            name: self.name,
            endpoint: Some(NotifyEndpoint { kind: Some(kind) }),
            min_severity: Severity::parse(&self.min_severity).unwrap_or_default().into(),
            delay_seconds: self.delay,
        })
    }
}

/// The first line of a file, or of standard input for `-`.
fn read_secret(path: &Path) -> Result<String> {
    let source: Box<dyn Read> = match path.to_str() {
        Some("-") => Box::new(io::stdin()),
        _ => Box::new(File::open(path).on_file("read", path)?),
    };
    let mut text = String::new();
    BufReader::new(source.take(SECRET_BYTES_MAX)).read_line(&mut text).on_file("read", path)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

pub(crate) async fn run(context: &Context, command: NotifyCommand) -> Result<()> {
    let mds = context.mds()?;
    match command {
        NotifyCommand::Add(args) => {
            let name = args.name.clone();
            let added = mds.add_notify_target(args.request()?).await;
            added.context(format!("add notification target {name}"))?;
            let text =
                format!("added {name}; to check that it works: ogee cluster notify test {name}");
            context.out.result(&json!({"added": name}), |_| text)
        }
        NotifyCommand::Ls => {
            let listed = mds.list_notify_targets().await;
            let targets = listed.context("list the notification targets")?.targets;
            context.out.result(&Vec::from_iter(targets.iter().map(to_json)), |_| listing(&targets))
        }
        NotifyCommand::Test { name } => {
            let what = format!("test notification target {name}");
            let request = NotifyTargetRequest { name: name.clone() };
            let reply = mds.test_notify_target(request).await.context(&what)?;
            let sender = reply.sender;
            if let Some(why) = reply.error {
                return Err(fail::failure(format!(
                    "{what}: the MDS leader on {sender} could not deliver the message: {why}; fix \
                     the receiver, or remove the target with `ogee cluster notify rm {name}` and add it \
                     again"
                )));
            }
            let text = format!("{name} accepted a test message from {sender}");
            context.out.result(&json!({"tested": name, "sender": sender}), |_| text)
        }
        NotifyCommand::Rm { name } => {
            let removed =
                mds.remove_notify_target(NotifyTargetRequest { name: name.clone() }).await;
            removed.context(format!("remove notification target {name}"))?;
            context.out.result(&json!({"removed": name}), |_| format!("removed {name}"))
        }
    }
}

fn to_json(target: &NotifyTarget) -> serde_json::Value {
    json!({
        "name": target.name,
        "destination": target.destination,
        "min_severity": target.min_severity().as_str(),
        "delay_seconds": target.delay_seconds,
        "delivered_unix_ms": target.delivered_unix_ms,
        "error": target.error,
    })
}

fn listing(targets: &[NotifyTarget]) -> String {
    table(targets)
        .column("NAME", |it| it.name.clone())
        .column("DESTINATION", |it| it.destination.clone())
        .column("MIN SEVERITY", |it| it.min_severity().as_str())
        .column("DELAY", |it| format!("{} s", it.delay_seconds))
        .column("LAST MESSAGE", |it| or_dash(it.delivered_unix_ms.map(date)))
        .column("ERROR", |it| or_dash(it.error.as_ref()))
        .counted("target")
}
