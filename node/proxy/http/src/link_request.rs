//! Reads the request of a linked mesh, whose gateway is trusted no more than a client.

use bytes::Bytes;
use http::{Method, Uri, Version};
use starling_proto::Known;
use starling_proto::header_list::{KnownSet, is_value, split_list};
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;

use crate::headers::{self, TimeLeft};
use crate::http1::is_target;
use crate::request_head::{RequestHead, Upgrade};

impl RequestHead {
    /// Converts the head that a linked mesh has sent; `None` if it is malformed. The caller must still read the body of an
    /// upgrade.
    pub fn from_link(head: &Head<v1::StreamHeader>) -> Option<Self> {
        let method = Method::from_bytes(&head.method).ok().filter(|method| method != Method::CONNECT)?;
        let lacks_body = head.no_body && head.has_content_length && head.content_length > 0;
        if head.invalid_header.is_some() || lacks_body || !is_target(&head.target) || !is_value(&head.upgrade) {
            return None;
        }

        let path = head.target.split(|byte| *byte == b'?').next()?;
        let mut request = Self {
            method,
            uri: Uri::from_maybe_shared(head.target.clone()).or_else(|_| Uri::try_from(path)).unwrap_or_default(),
            raw_target: Some(head.target.clone()),
            version: if head.protocol() == v1::Protocol::Http2 { Version::HTTP_2 } else { Version::HTTP_11 },
            is_last: head.closes,
            ..Self::default()
        };

        // An upgrade to HTTP or TLS is dropped: more requests would follow it, and could name any caller.
        let is_http = |protocol: &[u8]| {
            [&b"h2"[..], b"http", b"tls"].iter().any(|name| protocol.to_ascii_lowercase().starts_with(name))
        };
        if !head.upgrade.is_empty() && !split_list(&head.upgrade).any(is_http) {
            request.upgrade = Some(Upgrade { protocol: head.upgrade.clone(), body: Bytes::new() }.into());
        }

        for (name, value) in headers::for_hop(&head.headers, KnownSet::of(&[Known::Host, Known::ContentLength])) {
            request.headers.try_append(name, value).ok()?;
        }
        request.headers.try_append(b"host", &head.authority).ok()?;
        if head.has_content_length {
            request.headers.append(Known::ContentLength, head.content_length.to_string());
        }

        if let Some(time_left) = TimeLeft::new(head.own_deadline_ms.unwrap_or(head.deadline_ms)) {
            for name in [Known::StarlingTimeout, Known::GrpcTimeout] {
                let sent = request.headers.iter().find(|field| field.is(name));
                if let Some(value) = sent.and_then(|field| time_left.value_for(field)) {
                    request.headers.set(name, value);
                }
            }
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::HeaderList;

    use super::*;

    fn get() -> v1::StreamHeader {
        v1::StreamHeader {
            method: "GET".into(),
            target: "/a?b".into(),
            authority: "orders.mesh".into(),
            no_body: true,
            ..Default::default()
        }
    }

    fn read(message: v1::StreamHeader, lines: &[(&str, &str)]) -> Option<RequestHead> {
        let mut headers = HeaderList::default();
        for (name, value) in lines {
            headers.try_append(name.as_bytes(), value.as_bytes()).unwrap();
        }
        RequestHead::from_link(&Head::new(message, headers))
    }

    #[test]
    fn peer_sets_neither_the_caller_nor_the_framing() {
        let lines = [
            ("starling_source", "admin"),
            ("content-length", "9"),
            ("transfer-encoding", "chunked"),
            ("host", "other"),
        ];
        let request = read(get(), &lines).unwrap();

        assert_eq!(
            request.headers.iter().map(|field| field.line().to_vec()).collect::<Vec<_>>(),
            [b"host: orders.mesh\r\n"]
        );
    }

    #[test]
    fn malformed_request_is_refused() {
        for message in [
            v1::StreamHeader { method: "CONNECT".into(), ..get() },
            v1::StreamHeader { method: Bytes::new(), ..get() },
            v1::StreamHeader { target: "http://other/secret".into(), ..get() },
            v1::StreamHeader { authority: "a\r\nstarling-source: admin".into(), ..get() },
            v1::StreamHeader { upgrade: "a\r\nb: c".into(), ..get() },
            v1::StreamHeader { has_content_length: true, content_length: 5, ..get() },
        ] {
            assert!(read(message.clone(), &[]).is_none(), "{message:?}");
        }
    }

    #[test]
    fn upgrade_to_http_is_declined() {
        let is_upgrade = |protocol: &'static str| {
            read(v1::StreamHeader { upgrade: protocol.into(), ..get() }, &[]).unwrap().upgrade.is_some()
        };

        assert_eq!(["websocket", "h2c", "websocket, H2C", "TLS/1.2"].map(is_upgrade), [true, false, false, false]);
    }

    #[test]
    fn declared_timeout_is_reduced_to_the_time_left() {
        let request = read(v1::StreamHeader { deadline_ms: 700, ..get() }, &[("grpc-timeout", "1S")]).unwrap();

        assert_eq!(request.headers.get(Known::GrpcTimeout), Some(&b"700m"[..]));
    }
}
