//! The command as a process, against clusters that it starts itself.

mod backup;
mod backup_faults;
mod backup_jobs;
mod backup_names;
mod command;
mod console;
mod curve_api;
mod dev_cluster;
mod everyday;
mod export;
mod in_place;
mod kills;
mod lazy;
mod mds_nodes;
mod offline;
mod packaging;
mod peers;
mod policies;
mod repos;
mod rest;
mod s3_roles;
mod site;
mod support;
mod tasks;
mod tls;
mod vhost_socket;
