//! Clusters of real processes under faults, checked with the records of their clients; and the tests of the judges
//! themselves.

mod abe;
mod access;
mod docs;
mod memory;
mod authority;
mod bad_days;
mod ca;
mod disk_full;
mod edge;
mod folders;
mod joiner;
mod large;
mod lost;
mod output;
mod partition;
mod production;
mod restart;
mod restore;
mod rival_authorities;
mod rolling;
mod rotation;
mod run;
mod siege;
mod snapshot;
mod storm;
mod upgrade;

