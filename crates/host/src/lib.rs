//! What a node needs of its host: clocks, memory, a cipher, the data folder, blocking threads, and its other agents.

pub mod aead;
pub mod allocator;
pub mod blocking;
pub mod boxed;
pub mod child;
pub mod clock;
pub mod data_dir;
pub mod detached;
pub mod inbox;
pub mod local_nodes;
pub mod names;
pub mod pace;
pub mod processor;
pub mod remove_tree;
pub mod rng;
pub mod supervision;
pub mod write_batching;
