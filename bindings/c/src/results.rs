//! Passes results to C callbacks, as pointers that are valid only during the callback.

use crate::border::{c_string, given};
use ogee_sdk::{Labels, Result};
use serde::Serialize;
use std::any::Any;
use std::ffi::{c_char, c_int, c_void};
use std::ptr::null;

/// Owns what the pointers in one result point to.
#[derive(Default)]
pub(crate) struct Arena(Vec<Box<dyn Any>>);

impl Arena {
    pub(crate) fn array<T: 'static>(&mut self, items: Vec<T>) -> *const T {
        let start = items.as_ptr();
        self.0.push(Box::new(items));
        start
    }

    pub(crate) fn one<T: 'static>(&mut self, item: T) -> *const T {
        self.array(vec![item])
    }

    pub(crate) fn optional<T: 'static>(&mut self, item: Option<T>) -> *const T {
        item.map_or(null(), |item| self.one(item))
    }

    pub(crate) fn text(&mut self, text: &str) -> *const c_char {
        self.array(c_string(text).into_bytes_with_nul()).cast()
    }

    pub(crate) fn texts(&mut self, texts: &[String]) -> *const *const c_char {
        let pointers = texts.iter().map(|text| self.text(text)).chain([null()]).collect();
        self.array(pointers)
    }

    pub(crate) fn labels(&mut self, labels: &Labels) -> *const *const c_char {
        self.texts(&Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}"))))
    }

    pub(crate) fn json(&mut self, value: &impl Serialize) -> *const c_char {
        self.text(&serde_json::to_string(value).expect("all keys are strings"))
    }
}

/// Converts each item and shows it to the callback, until that returns anything but 0.
pub(crate) unsafe fn visit<T, C>(
    items: &[T],
    callback: Option<unsafe extern "C" fn(*const C, *mut c_void) -> c_int>,
    context: *mut c_void,
    convert: impl Fn(&T, &mut Arena) -> C,
) -> Result<c_int> {
    let callback = given(callback)?;
    let show = |item| {
        let mut arena = Arena::default();
        let converted = convert(item, &mut arena);
        callback(&raw const converted, context)
    };
    Ok(items.iter().map(show).find(|stop| *stop != 0).unwrap_or(0))
}
