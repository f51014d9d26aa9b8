//! Tests of replicas that keep a table in files. They run in virtual time, with the simulated engine on a faulty disk.

mod scrubbing;
mod crashes;
mod damage;
mod drafts;
mod fourth_forms;
mod limits;
mod prefetching;
mod transfers;
mod group;
mod value;
