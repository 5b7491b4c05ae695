//! What the tests of every crate share. Whatever needs a cluster is in `testing/kit`.

pub mod wait;
