//! Meshes of real agents on loopback, as users see them. What is proven is proven by what actions answer:
//! their container, process, node, activation id, and how many ran at that moment.

mod anywhere;
mod backup;
mod bench;
mod cells;
mod changes;
mod children;
mod commands;
mod concurrency;
mod copies;
mod counters;
mod disks;
mod endings;
mod failures;
mod frames;
mod full_pool;
pub(crate) mod growth;
mod host;
mod idle;
mod journal;
mod memory;
mod names;
mod node_loss;
mod options;
mod records;
mod sleep;
mod slow_starts;
mod stops;
mod surroundings;
mod turns;
mod watching;
