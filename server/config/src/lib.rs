//! Reads a daemon's configuration file. Each daemon has its own keys and checks their values
//! itself. Every error is one line.

use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::path::Path;

/// Why a configuration was rejected. `P` describes one invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError<P: Display> {
    /// The file cannot be read.
    #[error("cannot be read: {0}")]
    Read(std::io::ErrorKind),
    /// Not TOML, a missing or unknown key, or a value of the wrong type.
    #[error("{}", .0.to_string().trim().replace('\n', " "))]
    Syntax(Box<toml::de::Error>),
    /// Some keys have invalid values.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Invalid(Vec<P>),
}

/// Reads a TOML file and checks it with `validate`.
pub fn load<C: DeserializeOwned, P: Display>(
    path: &Path,
    validate: impl FnOnce(&C) -> Result<(), ConfigError<P>>,
) -> Result<C, ConfigError<P>> {
    let text = std::fs::read_to_string(path).map_err(|e| ConfigError::Read(e.kind()))?;
    let config = toml::from_str(&text).map_err(|e| ConfigError::Syntax(Box::new(e)))?;
    validate(&config)?;
    Ok(config)
}
