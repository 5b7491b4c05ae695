//! What the commands of `ogee` share: errors for users, progress bars, and steps on volumes.

pub mod duration;
pub mod error;
pub mod fail;
pub mod lookup;
pub mod open;
pub mod progress;
pub mod sdk_error;
pub mod staging;
pub mod text;
pub mod work;
