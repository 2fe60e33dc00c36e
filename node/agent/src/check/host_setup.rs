//! Settings of services that take effect only after root has run `starling capture install`.

use std::fs;

use starling_admin::CheckReport;
use starling_config::Config;
use starling_host::hosts_file::{self, HostsEntry};

pub(super) fn check(config: &Config, install_command: &str) -> Vec<CheckReport> {
    let mut reports = Vec::new();
    let is_in_effect = |entry: &HostsEntry| fs::read(hosts_file::PATH).is_ok_and(|file| entry.is_in_effect(&file));
    for HostsEntry { name, ip } in config.hosts_entries().into_iter().filter(|entry| !is_in_effect(entry)) {
        let found = format!("{} does not resolve {name} to {ip}", hosts_file::PATH);
        let hint = format!("remove other lines with that name, and run `{install_command}`");
        reports.push(CheckReport::warning("capture", found, hint));
    }
    reports
}
