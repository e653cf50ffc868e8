//! The `embermesh` binary. Its code is in the library, which the cluster tests also use.

fn main() -> std::process::ExitCode {
    embermesh::main()
}
