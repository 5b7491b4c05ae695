//! Backups in a folder and on S3.

mod catalog;
mod costs;
mod device;
mod incremental;
mod removal;
mod repository;
mod restore;
mod s3;
mod succession;
mod support;
