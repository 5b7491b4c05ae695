//! A replica's log and state machine, as openraft uses them.

pub(crate) mod applied_prefix;
pub(crate) mod bypass;
pub(crate) mod catch_up;
pub(crate) mod learner_pace;
pub(crate) mod log_store;
pub(crate) mod machine;
pub(crate) mod repair;
pub(crate) mod restart;
