//! How the audit log shows a command or a request: on one line of bounded length.

use std::fmt;
use std::fmt::{Debug, Write};

/// The maximum length of the text. It is enough for a group of 64 volumes with ordinary names.
const OBJECT_BYTES_MAX: usize = 8192;

struct Bounded(String);

impl Write for Bounded {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let fits = text.floor_char_boundary(OBJECT_BYTES_MAX - self.0.len());
        self.0 += &text[..fits];
        if fits == text.len() { Ok(()) } else { Err(fmt::Error) }
    }
}

/// The beginning of a value's debug form, in which control characters are escaped.
pub fn brief(value: &impl Debug) -> String {
    let mut text = Bounded(String::new());
    let is_whole = write!(text, "{value:?}").is_ok();
    text.0 + if is_whole { "" } else { "..." }
}
