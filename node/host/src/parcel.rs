//! Any number of sockets and a message behind one file descriptor, for the next process of the agent.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::fd_passing::{self, MAX_FDS};

/// Requested size of the queue, in bytes. The kernel's default limit fits over 100,000 sockets.
const QUEUE_SIZE: usize = 4 << 20;

/// A Unix socket whose receive queue holds the message and the sockets. Closing the parcel's last descriptor closes those
/// sockets.
#[derive(Debug)]
pub struct Parcel(OwnedFd);

impl Parcel {
    /// # Errors
    /// If the sockets exceed the queue, or this user's limit of open files.
    pub fn pack(message: &[u8], sockets: &[BorrowedFd<'_>]) -> io::Result<Self> {
        let mut file = File::from(memfd_create(c"starling-parcel", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(message)?;
        file.rewind()?;

        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        rustix::net::sockopt::set_socket_send_buffer_size(&sender, QUEUE_SIZE)?;

        fd_passing::send(&sender, &[0], &[file.as_fd()])?;
        for sockets in sockets.chunks(MAX_FDS) {
            fd_passing::send(&sender, &[0], sockets)?;
        }
        Ok(Self(receiver.into()))
    }

    /// Returns the message and the sockets. The kernel omits sockets beyond the limit of open files.
    ///
    /// # Errors
    /// If this is no parcel, or it was unpacked before.
    pub fn unpack(self) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
        let (_, mut first) = fd_passing::receive(&self.0, &mut [0])?;
        let mut message = Vec::new();
        File::from(first.pop().ok_or(io::ErrorKind::InvalidData)?).read_to_end(&mut message)?;

        let mut sockets = Vec::new();
        while let (1, more) = fd_passing::receive(&self.0, &mut [0])? {
            sockets.extend(more);
        }
        Ok((message, sockets))
    }
}

impl From<OwnedFd> for Parcel {
    fn from(fd: OwnedFd) -> Self {
        Self(fd)
    }
}

impl AsFd for Parcel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
