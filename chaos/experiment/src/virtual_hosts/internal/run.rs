//! Runs a hidden command in this process.

use std::env;

use nix::unistd::sethostname;

use super::{HOST_VARIABLE, InternalCommand};
use crate::virtual_hosts::restore_guard::RestoreGuard;
use crate::virtual_hosts::{supervisor, switch};

impl InternalCommand {
    /// Runs the command in this process.
    pub async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Hostname => Ok(sethostname(env::var(HOST_VARIABLE)?)?),
            Self::Restore => RestoreGuard::serve().await,
            Self::Supervise => supervisor::supervise(),
            Self::Switch => switch::serve().await,
        }
    }
}
