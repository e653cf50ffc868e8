//! The programs that try a mesh: the demo, benchmarks and chaos runs, with the temporary mesh and the tools that they share.

pub(crate) mod bench;
pub mod chaos;
pub(crate) mod demo;
pub mod harness;
pub mod local_mesh;
pub(crate) mod samples;
