//! Real agents on a real Docker engine. The evidence comes from the actions' responses and from Docker.

mod adoption;
mod agents;
mod both;
mod disks;
pub(crate) mod engine;
mod exec;
mod failures;
mod images;
mod interference;
mod local_data;
mod notes;
mod outbound;
mod promises;
mod restarts;
mod reuse;
mod services;
mod settling;
mod singles;
mod stacks;
mod stock;
mod unprivileged;
mod uploads;
