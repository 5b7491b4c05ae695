//! Removes secrets from the files of a support bundle. No IO.
//!
//! Ogee never logs a secret on purpose. This catches secrets that people have put in the wrong
//! place, and that an error message then quotes. In case of doubt it removes too much.

use crate::output::printable;
use serde_json::Value;
use std::path::Path;

const REMOVED: &str = "[removed]";
const KEY_COMMAND_FAILED: &str = "the key command failed ";
/// A shorter value is not treated as a secret, because replacing it would mangle other text.
const SECRET_CHARS_MIN: usize = 8;
/// A word of at least this length is treated as a key. A cluster id, with 32 characters, is kept.
const KEY_CHARS_MIN: usize = 40;
/// The settings whose text is kept. Numbers always are.
const PLAIN_SETTINGS: [&str; 17] = [
    "addr",
    "cluster",
    "data_dir",
    "dir",
    "endpoint",
    "host",
    "listen",
    "mds",
    "metrics",
    "name",
    "nodes_file",
    "peers",
    "pool",
    "region",
    "tls_dir",
    "url",
    "zone",
];

#[derive(Default)]
pub(super) struct Redactor {
    known: Vec<String>,
}

impl Redactor {
    /// From now on removes `value` everywhere, if `name` marks it as a secret.
    pub(super) fn learn(&mut self, name: &str, value: &str) {
        let value = value.trim().trim_matches(['"', '\'']);
        if names_a_secret(name.trim()) && value.len() >= SECRET_CHARS_MIN {
            self.known.push(value.to_owned());
        }
    }

    /// Learns from lines of `NAME=VALUE`, and from the API's lines of `NAME ROLE TOKEN`.
    pub(super) fn learn_file(&mut self, text: &str) {
        for line in text.lines() {
            if let Some((name, value)) = line.split_once('=') {
                self.learn(name, value);
            }
            let words = line.split('#').next().unwrap_or_default().split_whitespace();
            if let [_, "viewer" | "operator" | "admin", token, ..] = Vec::from_iter(words)[..] {
                self.learn("token", token);
            }
        }
    }

    /// Redacts a file. A JSON file remains valid JSON.
    pub(super) fn file(&self, name: &str, text: &str) -> String {
        if name.ends_with(".json")
            && let Ok(mut value) = serde_json::from_str(text)
        {
            self.json(&mut value);
            return format!("{value:#}\n");
        }
        // Remove the lines on both sides of the end marker of a PEM key. The key's last line may be
        // too short to be recognized, and the journal is in reverse order.
        let lines: Vec<_> = text.lines().collect();
        let ends_key = |line: &&str| line.contains("-----END") && line.contains("KEY-----");
        let redacted = |at: usize| {
            let mut near = lines[at.saturating_sub(1)..].iter().take(3);
            if near.any(ends_key) { REMOVED.to_owned() } else { self.line(lines[at]) }
        };
        (0..lines.len()).map(|at| redacted(at) + "\n").collect()
    }

    fn json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.line(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.json(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.json(field)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    pub(super) fn line(&self, line: &str) -> String {
        let mut line =
            self.known.iter().fold(printable(line), |l, known| l.replace(known, REMOVED));
        // The audit log quotes requests, with their labels and wrapped keys.
        let request = line.find('{').filter(|_| line.contains(" audit: "));
        // A site's own script may print anything, such as the password of its key server.
        let said = line.find(KEY_COMMAND_FAILED).map(|at| at + KEY_COMMAND_FAILED.len());
        if let Some(at) = request.into_iter().chain(said).chain(start_of_secret(&line)).min() {
            line.replace_range(at.., REMOVED);
        }
        let line: String = line.split_inclusive(' ').map(without_login).collect();
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/".contains(c);
        let keys = line.split(|c| !is_base64(c)).filter(|word| is_like_a_key(word));
        keys.fold(line.clone(), |line, key| line.replace(key, REMOVED))
    }
}

/// The paths in the lines of a configuration that speak of tokens or credentials.
pub(super) fn files_with_secrets(text: &str) -> impl Iterator<Item = &Path> {
    let lines = text.lines().filter(|line| {
        ["tokens", "credentials"].iter().any(|word| line.to_ascii_lowercase().contains(*word))
    });
    let words = lines.flat_map(|line| line.split([' ', '=', '"', '\'']));
    words.map(Path::new).filter(|path| path.is_absolute())
}

/// A configuration with only the texts that are known to be harmless.
pub(super) fn settings(table: toml::Table) -> toml::Table {
    table.into_iter().map(|(name, value)| (name.clone(), setting(&name, value))).collect()
}

fn setting(name: &str, value: toml::Value) -> toml::Value {
    use toml::Value::{Array, String, Table};
    match value {
        Table(table) => Table(settings(table)),
        Array(items) => Array(items.into_iter().map(|item| setting(name, item)).collect()),
        String(_) if !PLAIN_SETTINGS.contains(&name) => REMOVED.into(),
        other => other,
    }
}

fn names_a_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('-', "_");
    let endings = [
        "key",
        "key_id",
        "key_command",
        "token",
        "secret",
        "password",
        "passphrase",
        "credential",
        "signature",
        "authorization",
    ];
    endings.iter().any(|ending| name.ends_with(ending))
}

/// The position at which a value begins that the preceding word marks as a secret. Its end cannot
/// be known, so the caller removes the rest of the line.
fn start_of_secret(line: &str) -> Option<usize> {
    let ends_word = |c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c);
    let mut next = 0;
    for piece in line.split_inclusive(ends_word) {
        let word = piece.trim_end_matches(ends_word);
        let rest = line[next + word.len()..].trim_start_matches(['"', '\'', '\\', ' ']);
        next += piece.len();
        // A message such as "wrong key: give another" is prose, and not a setting.
        let is_prose = ["key:", "token:"].contains(&piece) && !rest.contains('"');
        let has_value = (rest.starts_with(['=', ':']) && !is_prose) || word.starts_with("--");
        // Check the length too, because a host name such as ogee1.example.org begins like a token.
        let is_invitation = ["ogee1.", "ogeepeer1."].contains(&piece)
            && line[next..].split(ends_word).next().is_some_and(|w| w.len() >= KEY_CHARS_MIN);
        if (has_value && names_a_secret(word)) || piece == "Bearer " || is_invitation {
            return Some(line.len() - rest.trim_start_matches(['=', ':', ' ']).len());
        }
    }
    None
}

/// Removes the user, the password and the query from a URL.
fn without_login(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let (login, place) = rest.rfind('@').map_or(("", rest), |at| (REMOVED, &rest[at..]));
    match place.split_once('?') {
        Some((place, _)) => format!("{scheme}://{login}{place}?{REMOVED} "),
        None => format!("{scheme}://{login}{place}"),
    }
}

/// Whether a word looks like long hexadecimal or base64. A long path does not, because it has short
/// components and hardly any capitals.
fn is_like_a_key(word: &str) -> bool {
    word.len() >= KEY_CHARS_MIN
        && (word.split('/').any(|part| part.len() >= KEY_CHARS_MIN)
            || word.bytes().filter(u8::is_ascii_uppercase).count() * 8 >= word.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_go_wherever_they_were_put() {
        let mut redactor = Redactor::default();
        redactor.learn("AWS_SECRET_ACCESS_KEY", "'beef-stew'");
        for line in [
            "cannot open beef-stew",
            "Ignoring invalid environment assignment 'export AWS_SESSION_TOKEN=beef'",
            "3 | secret_key = \"roast beef\"",
            r#"{\"password\": \"beef\"}"#,
            "é Authorization: Basic beef",
            "sent Bearer beef",
            "the key command failed (exit status: 1): + curl -u ann:beef",
            "ogee volume map a --key-command 'echo beef'",
            "GET https://ann:beef/@s3.example.org/b failed",
            "GET https://s3.example.org/b?sig=beef failed",
            "INFO audit: call=set_labels object=SetLabelsRequest { set: {\"pw\": \"beef\"} }",
            &format!("join ogee1.{}", "beef-_".repeat(20)),
            &format!("add berlin ogeepeer1.{}", "beef-_".repeat(20)),
            &format!("cannot open /etc/{}", "beef".repeat(16)),
            &"QUJD/beef+".repeat(6),
        ] {
            let left = redactor.line(line);
            assert!(!left.contains("beef") && left.contains(REMOVED), "{left}");
        }
    }

    #[test]
    fn what_a_helper_needs_stays() {
        for line in [
            "WARN datapath: IO has waited for 5s volume=acme/db@v1 peer=ogee1.example.org:7100",
            "cluster 3f9a1c2e77b04d153f9a1c2e77b04d15 at https://s3.example.org/bucket",
            "open /srv/disk1/ogee/copysets/17/blocks/0000000000000012: Input/output error",
            "wrong key: give another with --key-file FILE",
        ] {
            assert_eq!(Redactor::default().line(line), line);
        }
    }

    #[test]
    fn a_configuration_keeps_only_known_texts() {
        let text = "# beef\ntasks = 4\nmds = ['a:1']\n[[repository]]\nname = 'main'\npw = ['beef']";
        let left = settings(text.parse().expect("TOML")).to_string();
        assert!(["4", "a:1", "main"].iter().all(|kept| left.contains(kept)), "{left}");
        assert!(!left.contains("beef"), "{left}");
    }
}
