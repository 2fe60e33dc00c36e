//! Raw HTTP/2 frames, for input that no library sends (RFC 9113, section 4.1; RFC 7541).

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let mut frame = vec![len[1], len[2], len[3], kind, flags];
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// The connection preface of a client.
pub(crate) fn hello() -> Vec<u8> {
    hello_with(&[])
}

/// The connection preface with this SETTINGS payload.
pub(crate) fn hello_with(settings: &[u8]) -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frame(4, 0, 0, settings)[..]].concat()
}

/// The header block of `GET /`: indexed method, scheme and path, and an authority.
pub(crate) fn get() -> Vec<u8> {
    vec![0x82, 0x86, 0x84, 0x41, 0x01, b'a']
}

/// The header block of `POST /`.
pub(crate) fn post() -> Vec<u8> {
    vec![0x83, 0x86, 0x84, 0x41, 0x01, b'a']
}

/// A literal header without indexing.
pub(crate) fn literal(name: &[u8], value: &[u8]) -> Vec<u8> {
    header(0x00, name, value)
}

/// A literal header that enters the dynamic table.
pub(crate) fn indexed_literal(name: &[u8], value: &[u8]) -> Vec<u8> {
    header(0x40, name, value)
}

fn header(first: u8, name: &[u8], value: &[u8]) -> Vec<u8> {
    let mut header = vec![first];
    for part in [name, value] {
        let mut left = part.len();
        if left < 0x7f {
            header.push(u8::try_from(left).unwrap());
        } else {
            header.push(0x7f);
            left -= 0x7f;
            while left >= 0x80 {
                header.push(u8::try_from(left & 0x7f).unwrap() | 0x80);
                left >>= 7;
            }
            header.push(u8::try_from(left).unwrap());
        }
        header.extend_from_slice(part);
    }
    header
}

/// Reads a frame: its type, its flags and its payload.
pub(crate) async fn read_frame(stream: &mut TcpStream) -> io::Result<(u8, u8, Vec<u8>)> {
    let mut header = [0; 9];
    stream.read_exact(&mut header).await?;
    let mut payload = vec![0; usize::from(header[1]) << 8 | usize::from(header[2])];
    stream.read_exact(&mut payload).await?;
    Ok((header[3], header[4], payload))
}

/// Reads frames up to a PING acknowledgement.
pub(crate) async fn until_pong(stream: &mut TcpStream) -> io::Result<()> {
    while !matches!(read_frame(stream).await?, (6, 1, _)) {}
    Ok(())
}

/// Acts as a server until the first request arrives. Acknowledges SETTINGS and PING.
pub(crate) async fn until_request(stream: &mut TcpStream) -> io::Result<()> {
    stream.read_exact(&mut [0; 24]).await?;
    stream.write_all(&frame(4, 0, 0, &[])).await?;
    loop {
        match read_frame(stream).await? {
            (1, ..) => return Ok(()),
            (4, 0, _) => stream.write_all(&frame(4, 1, 0, &[])).await?,
            (6, 0, payload) => stream.write_all(&frame(6, 1, 0, &payload)).await?,
            _ => {}
        }
    }
}
