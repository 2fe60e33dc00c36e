//! The SOCKS5 handshake of a client.

use futures_util::FutureExt;
use starling_http::socks5::{Host, read_request};

use crate::target::Target;

pub(crate) const TARGET: Target =
    Target { name: "socks5", seeds, max_memory: 16 << 10, max_messages: 1, start: || Box::new(check) };

fn seeds() -> Vec<Vec<u8>> {
    let addresses: [&[u8]; 4] = [&[1, 192, 0, 2, 1], &[4; 17], b"\x03\x0borders.mesh", b"\x03\x12[::ffff:192.0.2.1]"];
    addresses.map(|address| [&[5, 2, 2, 0, 5, 1, 0], address, b"\0\x50hello"].concat()).to_vec()
}

fn check(input: &[u8]) -> bool {
    let mut stream = tokio::io::join(input, Vec::new());
    let result = read_request(&mut stream).now_or_never().expect("memory is always ready");
    let (unread, reply) = stream.into_inner();
    let Ok(request) = result else { return false };

    let (methods, command) = input[2..].split_at(input[1].into());
    assert!(input[0] == 5 && methods.contains(&0), "the client did not offer the selected method");
    assert_eq!(reply, [5, 0]);

    let after_address = match command {
        [5, 1, _, 1, rest @ ..] => &rest[4..],
        [5, 1, _, 3, len, rest @ ..] => &rest[usize::from(*len)..],
        [5, 1, _, 4, rest @ ..] => &rest[16..],
        _ => panic!("the command is not CONNECT"),
    };
    assert_eq!(after_address[..2], request.port.to_be_bytes());
    assert_eq!(&after_address[2..], unread, "the handshake consumed data of the tunnel");

    match request.host {
        Host::Name(name) => assert!(!name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic())),
        Host::Address(address) => assert_eq!(address, address.to_canonical()),
    }
    true
}
