//! The `starling` binary. [`starling::cli`] has its commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    starling::cli::run()
}
