//! The command as a process, against clusters that it starts itself.

mod backup;
mod backup_faults;
mod command;
mod curve_api;
mod dev_cluster;
mod export;
mod kills;
mod lazy;
mod mds_nodes;
mod packaging;
mod rest;
mod support;
mod tasks;
mod tls;
mod vhost_socket;
