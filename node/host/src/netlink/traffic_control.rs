//! A filter for the IPv4 packets that arrive at `lo` in the current network namespace (`linux/pkt_sched.h`, `linux/pkt_cls.h`).

use std::io;

use nix::errno::Errno;
use nix::sys::socket::SockProtocol;

use super::{
    LOOPBACK_INDEX, Message, NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, Socket, encode_attribute,
};

const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
/// The program's result is the action, so no action module is needed.
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;

const CLSACT_HANDLE: u32 = 0xffff_0000;
const CLSACT_PARENT: u32 = 0xffff_fff1;
const INGRESS: u32 = 0xffff_fff2;
const EGRESS: u32 = 0xffff_fff3;
const FILTER_HANDLE: u32 = 1;
const ETH_P_IP: u16 = 0x0800;

/// An instruction of classic BPF (`sock_filter`). Unlike eBPF, it needs no privilege beyond `CAP_NET_ADMIN`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Instruction {
    pub(crate) code: u16,
    /// Number of instructions that a jump skips if its condition holds.
    pub(crate) skip_if_true: u8,
    pub(crate) skip_if_false: u8,
    pub(crate) operand: u32,
}

impl Instruction {
    fn encode(self) -> Vec<u8> {
        [&self.code.to_ne_bytes()[..], &[self.skip_if_true, self.skip_if_false], &self.operand.to_ne_bytes()].concat()
    }
}

/// `tc filter … dev lo ingress protocol ip priority PRIORITY bpf direct-action`
pub(crate) struct LoopbackFilter {
    pub(crate) priority: u16,
}

impl LoopbackFilter {
    /// Adds the filter, or replaces its program atomically.
    pub(crate) fn replace(&self, program: &[Instruction]) -> io::Result<()> {
        let mut socket = Socket::open(SockProtocol::NetlinkRoute)?;

        // The `ingress` qdisc of another program takes the filter too.
        match socket.execute(&[qdisc(libc::RTM_NEWQDISC, NLM_F_CREATE | NLM_F_EXCL)]) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            added => added?,
        }

        let length = u16::try_from(program.len()).map_err(io::Error::other)?;
        let instructions: Vec<u8> = program.iter().copied().flat_map(Instruction::encode).collect();
        let options = [
            encode_attribute(TCA_BPF_OPS_LEN, &length.to_ne_bytes()),
            encode_attribute(TCA_BPF_OPS, &instructions),
            encode_attribute(TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes()),
        ];
        let filter = self.message(libc::RTM_NEWTFILTER, NLM_F_CREATE);
        socket.execute(&[filter.with(TCA_OPTIONS | NLA_F_NESTED, &options.concat())])
    }

    /// Removes the filter if it exists, and with it the qdisc, unless other filters use that.
    pub(crate) fn remove(&self) -> io::Result<()> {
        let mut socket = Socket::open(SockProtocol::NetlinkRoute)?;
        if let Err(error) = socket.execute(&[self.message(libc::RTM_DELTFILTER, 0)]) {
            return match error.raw_os_error().map(Errno::from_raw) {
                // No such filter, no qdisc, or a kernel without traffic control.
                Some(Errno::ENOENT | Errno::EINVAL | Errno::EOPNOTSUPP) => Ok(()),
                _ => Err(error),
            };
        }

        for parent in [INGRESS, EGRESS] {
            let listing = Message::new(libc::RTM_GETTFILTER, NLM_F_DUMP, header(0, parent, 0));
            if !socket.query(listing, |_| Some(()))?.is_empty() {
                return Ok(());
            }
        }

        match socket.execute(&[qdisc(libc::RTM_DELQDISC, 0)]) {
            // The qdisc is of another kind, so another program has added it.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            removed => removed,
        }
    }

    fn message(&self, kind: u16, flags: u16) -> Message {
        let info = u32::from(self.priority) << 16 | u32::from(ETH_P_IP.to_be());
        Message::new(kind, NLM_F_ACK | flags, header(FILTER_HANDLE, INGRESS, info)).with_text(TCA_KIND, "bpf")
    }
}

fn qdisc(kind: u16, flags: u16) -> Message {
    Message::new(kind, NLM_F_ACK | flags, header(CLSACT_HANDLE, CLSACT_PARENT, 0)).with_text(TCA_KIND, "clsact")
}

/// A `tcmsg` for `lo`.
fn header(handle: u32, parent: u32, info: u32) -> Vec<u8> {
    [0, LOOPBACK_INDEX, handle, parent, info].map(u32::to_ne_bytes).concat()
}
