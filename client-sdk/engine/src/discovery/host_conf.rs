//! `/etc/ogee/client.conf`: the default cluster for commands on this host.
//!
//! It sets environment variables as `NAME=VALUE` lines, in the format of systemd's
//! `EnvironmentFile=`. The host's daemon units read the same file.

use std::collections::HashMap;
use std::path::PathBuf;

/// Where the file is.
pub(crate) const PATH: &str = "/etc/ogee/client.conf";
/// Overrides the path, for tests.
const PATH_VARIABLE: &str = "OGEE_CLIENT_CONF";

/// The file that this process reads.
pub(crate) fn path() -> PathBuf {
    std::env::var_os(PATH_VARIABLE).map_or_else(|| PathBuf::from(PATH), PathBuf::from)
}

/// The variables that the file sets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HostConf(HashMap<String, String>);

impl HostConf {
    pub(crate) fn parse(text: &str) -> Self {
        let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
        let set = lines.filter_map(|line| line.split_once('='));
        Self(
            set.map(|(name, value)| (name.trim().to_owned(), unquoted(value).to_owned())).collect(),
        )
    }

    /// The value of a variable; an empty one counts as missing.
    #[must_use]
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }
}

fn unquoted(value: &str) -> &str {
    let value = value.trim();
    let inside = |quote| value.strip_prefix(quote).and_then(|v| v.strip_suffix(quote));
    inside('"').or_else(|| inside('\'')).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_systemd_is_understood() {
        let text = "# the cluster\n\nOGEE_MDS=a:1,b:2\n;OGEE_DIR=/x\n\
            OGEE_TLS_DIR = \"/etc/ogee/tls\" \nOGEE_REPO_CONFIG=\nnonsense\n";
        let conf = HostConf::parse(text);
        assert_eq!(conf.get("OGEE_MDS"), Some("a:1,b:2"));
        assert_eq!(conf.get("OGEE_TLS_DIR"), Some("/etc/ogee/tls"));
        for missing in ["OGEE_REPO_CONFIG", "OGEE_DIR", "nonsense"] {
            assert_eq!(conf.get(missing), None, "{missing}");
        }
    }
}
