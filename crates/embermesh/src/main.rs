//! The `embermesh` binary. Its code is in the library, which the cluster tests also use.

#[global_allocator]
static ALLOCATOR: embermesh::Allocator = embermesh::Allocator;

fn main() -> std::process::ExitCode {
    embermesh::main()
}
