//! Lets a container call the mesh before it is captured (decision 85). Its first packets are dropped instead of rejected, so TCP
//! repeats them, and by then the container has its rules.

use super::table::OPTIONAL;
use crate::dns::VirtualIpRange;

/// A chain that drops the SYNs of a connection for five seconds, and then returns.
pub(super) const CHAIN: &str = "
  set early_seen { type ipv4_addr . inet_service; flags dynamic,timeout; timeout 30s; size 4096; }
  set early_waiting { type ipv4_addr . inet_service; flags dynamic,timeout; timeout 5s; size 4096; }
  chain early {
    tcp flags & (syn | ack) != syn return
    ip saddr . tcp sport != @early_seen update @early_seen { ip saddr . tcp sport } update @early_waiting { ip saddr . tcp sport }
    ip saddr . tcp sport @early_waiting drop
  }";

/// For a host: delays the rejection of calls from a bridge to virtual IPs.
pub(super) fn script(range: VirtualIpRange) -> String {
    format!(
        "table {OPTIONAL} {{ {CHAIN}
  chain early_calls {{
    type filter hook prerouting priority -151; policy accept;
    ip daddr {range} meta iifkind \"bridge\" meta l4proto tcp jump early
  }}
}}"
    )
}
