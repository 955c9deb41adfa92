//! The binary `sage`: everything it does is in [`sagedb::cli`].

use std::process::ExitCode;

use git_version::git_version;

#[global_allocator]
static ALLOCATOR: heap::Counting = heap::Counting;

fn main() -> ExitCode {
    heap::share_pages();
    // Here and not in the library, which would be built again after each commit. Without
    // `--dirty`, which rewrites Git's index, so that the next `cargo run` would link again.
    sagedb_base::program::start(git_version!(
        args = ["--always", "--abbrev=7", "--exclude=*"],
        fallback = ""
    ));
    sagedb::cli::run()
}
