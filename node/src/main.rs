//! The `starling` binary. [`starling_cli`] has its commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    starling_cli::run()
}
