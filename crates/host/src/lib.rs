//! What a node needs of its host: clocks, the data folder, threads for blocking work, and the other agents on it.

pub mod blocking;
pub mod boxed;
pub mod clock;
pub mod data_dir;
pub mod detached;
pub mod inbox;
pub mod local_nodes;
pub mod pace;
pub mod remove_tree;
pub mod rng;
pub mod write_batching;
