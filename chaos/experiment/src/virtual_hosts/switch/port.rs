//! A host as the switch knows it.

use serde::{Deserialize, Serialize};

use crate::virtual_hosts::host::VirtualHost;

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::virtual_hosts) struct SwitchPort {
    pub(in crate::virtual_hosts) host: VirtualHost,
    /// The interface on the bridge that leads to the host.
    pub(in crate::virtual_hosts) interface: String,
    pub(in crate::virtual_hosts) hardware_address: [u8; 6],
}

impl SwitchPort {
    /// The interface into which the kernel diverts the frames of the host.
    pub(super) fn tap_input(&self) -> String {
        format!("{}in", self.interface)
    }

    /// The interface from which the switch reads the diverted frames.
    pub(super) fn tap_output(&self) -> String {
        format!("{}out", self.interface)
    }
}
