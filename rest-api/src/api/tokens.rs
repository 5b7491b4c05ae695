//! [`Tokens`]: bearer tokens for the REST API and the console, read from a file at startup. Each
//! line is `NAME viewer|operator|admin TOKEN [TENANT]`; `#` starts a comment.
//!
//! Invariants: only token digests stay in memory. A lookup compares against all of them in constant
//! time. The file is refused if anyone but its owner and group has access.

use axum::http::HeaderMap;
use ogee_proto::access::{Principal, Role, Scope};
use ring::digest::{SHA256, digest};
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The most tokens that a tokens file may have.
const API_TOKENS_MAX: usize = 256;

/// Minimum token length: 16 random bytes in hexadecimal.
const TOKEN_BYTES_MIN: usize = 32;
const TOKEN_BYTES_MAX: usize = 512;
const FILE_BYTES_MAX: u64 = 1 << 20;

struct Token {
    who: Principal,
    digest: [u8; 32],
}

/// The tokens of a file. By default there are none.
#[derive(Default)]
pub struct Tokens(Vec<Token>);

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|t| &t.who)).finish()
    }
}

/// The tokens file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TokensError {
    /// The file cannot be read.
    #[error("read the tokens file")]
    Read(#[source] std::io::Error),
    /// Users other than the owner and group have access.
    #[error("the tokens file has mode {0:04o}; others must not read it: chmod 0640")]
    Mode(u32),
    /// The file is too long or not UTF-8.
    #[error("the tokens file must be text of at most 1 MiB")]
    NoText,
    /// This line is malformed.
    #[error(
        "line {0} of the tokens file: expected NAME viewer|operator|admin TOKEN [TENANT], the \
         token with {TOKEN_BYTES_MIN} to {TOKEN_BYTES_MAX} visible characters"
    )]
    Line(usize),
    /// This line repeats a name or token.
    #[error("line {0} of the tokens file: duplicate name or token")]
    Twice(usize),
    /// The file has no tokens, or too many.
    #[error("the tokens file has {0} tokens; expected 1 to {API_TOKENS_MAX}")]
    Count(usize),
}

fn digest_of(token: &[u8]) -> [u8; 32] {
    digest(&SHA256, token).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Compares two digests in constant time.
fn are_equal(a: &[u8; 32], b: &[u8; 32]) -> bool {
    let differing = a.iter().zip(b).fold(0u8, |all, (a, b)| std::hint::black_box(all | (a ^ b)));
    differing == 0
}

impl Tokens {
    /// Reads a tokens file.
    pub fn load(path: &Path) -> Result<Self, TokensError> {
        let metadata = std::fs::metadata(path).map_err(TokensError::Read)?;
        let mode = metadata.mode() & 0o7777;
        if mode & 0o007 != 0 {
            return Err(TokensError::Mode(mode));
        }
        if metadata.len() > FILE_BYTES_MAX {
            return Err(TokensError::NoText);
        }
        let text = std::fs::read(path).map_err(TokensError::Read)?;
        Self::parse(std::str::from_utf8(&text).map_err(|_| TokensError::NoText)?)
    }

    /// The owner of the token in a request's only `Authorization: Bearer` header.
    #[must_use]
    pub fn of_request(&self, headers: &HeaderMap) -> Option<&Principal> {
        self.find(super::router::bearer(headers)?)
    }

    /// Parses the text of a tokens file.
    pub fn parse(text: &str) -> Result<Self, TokensError> {
        let mut tokens: Vec<Token> = vec![];
        for (i, line) in text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default();
            let words: Vec<&str> = line.split_whitespace().collect();
            let (name, role, token, scope) = match words[..] {
                [] => continue,
                [name, role, token] => (name, role, token, Scope::All),
                [name, role, token, tenant] => {
                    (name, role, token, Scope::Tenant(tenant.to_owned()))
                }
                _ => return Err(TokensError::Line(i + 1)),
            };
            let who = role.parse().and_then(|role| Principal::new(role, name, scope));
            let who = who.map_err(|_| TokensError::Line(i + 1))?;
            let fits = (TOKEN_BYTES_MIN..=TOKEN_BYTES_MAX).contains(&token.len())
                && token.bytes().all(|b| b.is_ascii_graphic());
            if !fits || !matches!(who.role, Role::Viewer | Role::Operator | Role::Admin) {
                return Err(TokensError::Line(i + 1));
            }
            let digest = digest_of(token.as_bytes());
            if tokens.iter().any(|t| t.who.name == name || t.digest == digest) {
                return Err(TokensError::Twice(i + 1));
            }
            tokens.push(Token { who, digest });
        }
        if tokens.is_empty() || tokens.len() > API_TOKENS_MAX {
            return Err(TokensError::Count(tokens.len()));
        }
        Ok(Self(tokens))
    }

    /// Returns the token's owner, or `None` if it is unknown.
    fn find(&self, token: &[u8]) -> Option<&Principal> {
        let given = digest_of(token);
        let mut found = None;
        for known in &self.0 {
            if are_equal(&known.digest, &given) {
                found = Some(&known.who);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const A: &str = "0123456789abcdef0123456789abcdef";
    const B: &str = "0123456789abcdef0123456789abcdee";

    #[test]
    fn tokens_are_distinguished_by_their_last_character() {
        let tokens =
            Tokens::parse(&format!("# who\nops admin {A}\n\nmonitor viewer {B} a # scraper\n"))
                .expect("tokens");
        assert_eq!(tokens.find(A.as_bytes()), Some(&"admin:ops".parse().unwrap()));
        assert_eq!(tokens.find(B.as_bytes()), Some(&"viewer:monitor@a".parse().unwrap()));
        assert_eq!(tokens.find(b""), None);
        assert_eq!(tokens.find(&A.as_bytes()[..31]), None);
        assert!(!format!("{tokens:?}").contains("0123"), "tokens are not printed");
    }

    #[test]
    fn files_that_are_of_no_use_are_refused() {
        let parse = |text: &str| Tokens::parse(text).expect_err("refused");
        assert!(matches!(parse("# none\n"), TokensError::Count(0)));
        assert!(matches!(parse("ops admin short"), TokensError::Line(1)));
        assert!(matches!(parse(&format!("\nops root {A}")), TokensError::Line(2)));
        assert!(matches!(parse(&format!("ops viewer {A}\nops viewer {B}")), TokensError::Twice(2)));
        assert!(matches!(parse(&format!("ops viewer {A}\nb viewer {A}")), TokensError::Twice(2)));
        assert!(matches!(Tokens::load(Path::new("/nowhere/tokens")), Err(TokensError::Read(_))));
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("tokens");
        std::fs::write(&path, format!("ops admin {A}\n")).expect("written");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).expect("set");
        assert!(matches!(Tokens::load(&path), Err(TokensError::Mode(0o644))));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).expect("set");
        assert!(Tokens::load(&path).is_ok());
    }
}
