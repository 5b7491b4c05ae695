//! [`Params`]: the query parameters of a Curve API request. No IO.
//!
//! Invariants, as in Curve: the first of duplicate parameters wins, an empty required parameter
//! counts as missing, and unknown parameters are ignored.

use super::code::Code;
use ogee_common::name::VolumePath;

/// Default page size.
const LIMIT_DEFAULT: usize = 10;

#[derive(Debug)]
pub(super) struct Params(pub(super) Vec<(String, String)>);

impl Params {
    /// Returns a parameter, even if it is empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    /// Returns a parameter unless it is empty.
    pub(super) fn given(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// Returns a required parameter.
    pub(super) fn wanted(&self, name: &str) -> Result<&str, Code> {
        self.given(name).ok_or(Code::BadRequest)
    }

    /// Parses a required boolean in any of Curve's spellings.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Code> {
        match self.wanted(name)? {
            "true" | "True" | "TRUE" | "1" => Ok(true),
            "false" | "False" | "FALSE" | "0" => Ok(false),
            _ => Err(Code::BadRequest),
        }
    }

    fn number(&self, name: &str, default: usize) -> Result<usize, Code> {
        self.given(name).map_or(Ok(default), |text| text.parse().map_err(|_| Code::BadRequest))
    }

    /// Parses `Offset` and `Limit`.
    pub(super) fn page(&self) -> Result<Page, Code> {
        Ok(Page { offset: self.number("Offset", 0)?, limit: self.number("Limit", LIMIT_DEFAULT)? })
    }

    /// Whether a parameter is absent, or has this value.
    pub(super) fn allows(&self, name: &str, value: &str) -> bool {
        self.given(name).is_none_or(|wanted| wanted == value)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Page {
    offset: usize,
    limit: usize,
}

impl Page {
    /// Returns this page of `list`.
    pub(super) fn of<T>(self, list: Vec<T>) -> Vec<T> {
        list.into_iter().skip(self.offset).take(self.limit).collect()
    }
}

/// Converts a `File` to a volume path; `None` if it is invalid.
pub(super) fn path_of(file: &str) -> Option<String> {
    VolumePath::parse(file).ok().map(|path| path.to_string())
}

/// The `File` of a path.
pub(super) fn file_of(path: &str) -> String {
    format!("/{path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_curve_reads_them() {
        let params = |list: &[(&str, &str)]| {
            Params(list.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect())
        };
        let p = params(&[
            ("User", "a"),
            ("User", "b"),
            ("File", ""),
            ("Lazy", "True"),
            ("Limit", "2"),
            ("Offset", ""),
        ]);
        assert_eq!(
            (p.wanted("User"), p.wanted("File"), p.flag("Lazy")),
            (Ok("a"), Err(Code::BadRequest), Ok(true))
        );
        assert_eq!(p.page(), Ok(Page { offset: 0, limit: 2 }));
        assert_eq!(Page { offset: 1, limit: usize::MAX }.of(vec![1, 2, 3]), [2, 3]);
        assert_eq!(params(&[("Lazy", "yes")]).flag("Lazy"), Err(Code::BadRequest));
        assert_eq!(params(&[("Limit", "-1")]).page(), Err(Code::BadRequest));
        assert!(p.allows("Status", "0") && p.allows("File", "x") && !p.allows("User", "b"));
        assert_eq!(path_of("/a/b").map(|p| file_of(&p)).as_deref(), Some("/a/b"));
        assert_eq!(path_of("//a"), None);
    }
}
