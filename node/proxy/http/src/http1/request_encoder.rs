use bytes::{Bytes, BytesMut};
use starling_proto::header_list::InvalidField;
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;
use starling_proto::{Known, ServiceName};

use crate::headers;
use crate::headers::TimeLeft;
use crate::http1::{is_protocol, is_target, is_token, is_value, put_header};

/// Encodes the head of a request for an application that speaks HTTP/1.1: the head that the client's node sent, and the
/// headers that the mesh adds.
pub struct RequestEncoder<'a> {
    /// Head received from the client's node.
    pub head: &'a Head<v1::StreamHeader>,
    /// Verified identity of the calling service.
    pub source: Option<&'a ServiceName>,
    /// Value of `Host` for an external host, in place of the one that the client sent.
    pub authority: Option<&'a Bytes>,
    /// Value of `traceparent`; empty: none.
    pub traceparent: &'a [u8],
}

/// A request head that is not valid in HTTP.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// Malformed method.
    #[error("the method is not a token")]
    Method,
    /// Malformed target.
    #[error("the target is not a path")]
    Target,
    /// Malformed value for `Host`.
    #[error("the authority holds a control character")]
    Authority,
    /// A length is declared, but there is no body.
    #[error("it declares the length of a body, but has none")]
    Length,
    /// Malformed value for `Upgrade`.
    #[error("the protocol to switch to is not a token")]
    Upgrade,
    /// A malformed header.
    #[error(transparent)]
    Header(#[from] InvalidField),
    /// The head has framing headers. Nodes never send them, and two parsers could interpret them differently.
    #[error("framing headers are not allowed on the hop")]
    Framing,
}

/// Maximum size of what the mesh adds, in bytes, apart from names and values of the head.
const MAX_ADDED_BYTES: usize = 256;

impl RequestEncoder<'_> {
    /// Whether the request gets `Connection: close`, because its client closes its own connection.
    ///
    /// A server with few threads would otherwise wait on an idle connection. Connections to an external host stay open,
    /// because a new one costs too much.
    pub fn closes(&self) -> bool {
        self.head.closes && self.authority.is_none() && self.head.upgrade.is_empty()
    }

    /// Encodes the head. Framing headers of the peer are rejected: the framing follows from the fields of the hop.
    pub fn encode(&self) -> Result<BytesMut, InvalidRequest> {
        let head = self.head;
        check(head)?;

        let header_bytes = head.headers.max_encoded_length();
        let mut buffer =
            BytesMut::with_capacity(head.target.len() + 2 * head.authority.len() + header_bytes + MAX_ADDED_BYTES);
        for part in [&head.method[..], b" ", &head.target, b" HTTP/1.1\r\n"] {
            buffer.extend_from_slice(part);
        }

        let host = Some(&self.authority.unwrap_or(&head.authority)[..]).filter(|host| !host.is_empty());
        if let Some(host) = host.or_else(|| head.headers.get(Known::Host)) {
            put_header(&mut buffer, b"host", host);
        }
        for field in head.headers.iter().filter(|field| headers::reaches_application(*field, self.is_external())) {
            match TimeLeft::new(head.deadline_ms).and_then(|time_left| time_left.value_for(field)) {
                Some(value) => put_header(&mut buffer, field.name(), value.as_bytes()),
                None => buffer.extend_from_slice(field.line()),
            }
        }

        self.put_caller(&mut buffer);
        self.put_framing(&mut buffer);
        buffer.extend_from_slice(b"\r\n");
        Ok(buffer)
    }

    /// External hosts receive neither names of the mesh nor its control headers.
    const fn is_external(&self) -> bool {
        self.authority.is_some()
    }

    fn put_caller(&self, buffer: &mut BytesMut) {
        let head = self.head;
        if !self.is_external() {
            if !head.authority.is_empty() && !head.headers.contains(Known::ForwardedHost) {
                put_header(buffer, Known::ForwardedHost.as_str().as_bytes(), &head.authority);
            }
            if !headers::states_scheme(&head.headers) {
                buffer.extend_from_slice(b"x-forwarded-proto: http\r\n");
            }
        }

        if let Some(source) = self.source {
            put_header(buffer, headers::STARLING_SOURCE.as_bytes(), source.path().as_bytes());
        }
        if !self.traceparent.is_empty() {
            put_header(buffer, b"traceparent", self.traceparent);
        }
    }

    fn put_framing(&self, buffer: &mut BytesMut) {
        let head = self.head;
        if head.has_content_length {
            put_header(buffer, b"content-length", itoa::Buffer::new().format(head.content_length).as_bytes());
        } else if !head.no_body {
            buffer.extend_from_slice(b"transfer-encoding: chunked\r\n");
        }

        // `TE` is a hop-by-hop header, so `Connection` must name it (RFC 9110, section 10.1.4).
        let accepts_trailers = head.headers.contains(Known::Te) && head.headers.iter().any(headers::is_te_trailers);
        match (accepts_trailers, head.upgrade.is_empty()) {
            (false, _) if self.closes() => buffer.extend_from_slice(b"connection: close\r\n"),
            (true, _) if self.closes() => buffer.extend_from_slice(b"connection: close, te\r\n"),
            (false, true) => {}
            (true, true) => buffer.extend_from_slice(b"connection: te\r\n"),
            (false, false) => buffer.extend_from_slice(b"connection: upgrade\r\n"),
            (true, false) => buffer.extend_from_slice(b"connection: upgrade, te\r\n"),
        }
        if !head.upgrade.is_empty() {
            put_header(buffer, b"upgrade", &head.upgrade);
        }
    }
}

fn check(head: &Head<v1::StreamHeader>) -> Result<(), InvalidRequest> {
    if let Some(invalid) = head.invalid_header {
        return Err(invalid.into());
    }
    if head.headers.contains(Known::ContentLength) || head.headers.contains(Known::TransferEncoding) {
        return Err(InvalidRequest::Framing);
    }
    if !is_token(&head.method) {
        return Err(InvalidRequest::Method);
    }
    if !is_target(&head.target) {
        return Err(InvalidRequest::Target);
    }
    // A declared length without a body is refused: the application would take the next request for the missing body.
    if head.no_body && head.has_content_length && head.content_length != 0 {
        return Err(InvalidRequest::Length);
    }
    if !head.upgrade.is_empty() && !is_protocol(&head.upgrade) {
        return Err(InvalidRequest::Upgrade);
    }
    if is_value(&head.authority) { Ok(()) } else { Err(InvalidRequest::Authority) }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use starling_proto::frame::MAX_HEAD;
    use starling_proto::hop_header::{DecodeHeader, HeaderCompression};

    use super::*;

    fn head(fields: &[(&'static str, &'static str)]) -> v1::StreamHeader {
        let field = |(name, value): &(&'static str, &'static str)| v1::Header {
            name: Bytes::from_static(name.as_bytes()),
            value: Bytes::from_static(value.as_bytes()),
        };
        v1::StreamHeader {
            method: Bytes::from_static(b"GET"),
            target: Bytes::from_static(b"/a?b=c"),
            authority: Bytes::from_static(b"orders.mesh"),
            headers: fields.iter().map(field).collect(),
            no_body: true,
            ..Default::default()
        }
    }

    fn received(head: &v1::StreamHeader) -> Head<v1::StreamHeader> {
        Head::read(head.encode_to_vec().into(), MAX_HEAD, &mut HeaderCompression::default()).unwrap()
    }

    fn encoded(head: &v1::StreamHeader, source: Option<&str>) -> Result<String, InvalidRequest> {
        let head = &received(head);
        let source = source.map(|name| name.parse().unwrap());
        let head = RequestEncoder { head, source: source.as_ref(), authority: None, traceparent: b"00-t" };
        head.encode().map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[test]
    fn peer_cannot_add_a_second_host() {
        let head = v1::StreamHeader { authority: Bytes::new(), ..head(&[("host", "a"), ("host", "b")]) };
        assert_eq!(encoded(&head, None).unwrap().matches("\r\nhost:").count(), 1);

        let external = Bytes::from_static(b"api.example");
        let head = received(&head);
        let encoder = RequestEncoder { head: &head, source: None, authority: Some(&external), traceparent: b"00-t" };
        assert_eq!(encoder.encode().unwrap(), "GET /a?b=c HTTP/1.1\r\nhost: api.example\r\ntraceparent: 00-t\r\n\r\n");
    }

    #[test]
    fn head_contains_request_and_caller() {
        let text = encoded(&head(&[("accept", "a"), ("accept", "b"), ("te", "trailers")]), Some("web")).unwrap();
        assert_eq!(
            text,
            "GET /a?b=c HTTP/1.1\r\nhost: orders.mesh\r\naccept: a\r\naccept: b\r\nte: trailers\r\n\
             x-forwarded-host: orders.mesh\r\nx-forwarded-proto: http\r\nstarling-source: ns/default/svc/web\r\n\
             traceparent: 00-t\r\nconnection: te\r\n\r\n"
        );
        let websocket = v1::StreamHeader { upgrade: Bytes::from_static(b"websocket"), ..head(&[("te", "trailers")]) };
        assert!(encoded(&websocket, None).unwrap().ends_with("connection: upgrade, te\r\nupgrade: websocket\r\n\r\n"));
    }

    #[test]
    fn connection_source_and_trace_headers_of_a_peer_are_dropped() {
        let forged = [
            ("Connection", "close"),
            ("keep-alive", "1"),
            ("proxy-connection", "1"),
            ("upgrade", "h2c"),
            ("te", "gzip"),
            ("Host", "elsewhere"),
            ("Starling-Source", "ns/default/svc/forged"),
            ("Starling_Source", "ns/default/svc/forged"),
            ("traceparent", "00-forged"),
        ];
        assert_eq!(encoded(&head(&forged), None), encoded(&head(&[]), None));
        for framing in [("Content-Length", "3"), ("transfer-encoding", "chunked")] {
            let refused = encoded(&head(&[("x", "y"), framing]), None);
            assert_eq!(refused, Err(InvalidRequest::Framing), "{framing:?}");
        }
    }

    #[test]
    fn added_scheme_contradicts_no_other_header() {
        let has_scheme = |header| encoded(&head(&[header]), None).unwrap().contains("x-forwarded-proto: http");

        for header in [("X-Forwarded-Ssl", "on"), ("x-forwarded-protocol", "ssl"), ("Forwarded", "for=a;Proto=https")] {
            assert!(!has_scheme(header), "{header:?}");
        }
        assert!(has_scheme(("Forwarded", "for=a")));
    }

    #[test]
    fn existing_forwarded_headers_are_kept() {
        let text = encoded(&head(&[("x-forwarded-host", "front"), ("X-Forwarded-Proto", "https")]), None).unwrap();
        assert!(text.contains("x-forwarded-host: front\r\nx-forwarded-proto: https\r\ntraceparent"), "{text}");
        let anonymous = v1::StreamHeader { authority: Bytes::new(), ..head(&[("host", "x")]) };
        let text = encoded(&anonymous, None).unwrap();
        assert!(text.contains("\r\nhost: x\r\n") && !text.contains("forwarded-host"), "{text}");
    }

    #[test]
    fn external_host_gets_no_mesh_headers() {
        let head = received(&head(&[("accept", "a"), ("Starling-Retries", "0"), ("starling-timeout", "2s")]));
        let authority = Bytes::from_static(b"api.example");
        let head = RequestEncoder { head: &head, source: None, authority: Some(&authority), traceparent: b"00-t" };
        let text = "GET /a?b=c HTTP/1.1\r\nhost: api.example\r\naccept: a\r\ntraceparent: 00-t\r\n\r\n";
        assert_eq!(head.encode().unwrap(), text);
    }

    #[test]
    fn timeout_headers_contain_the_remaining_time() {
        let fields = [("starling-timeout", "2s"), ("Grpc-Timeout", "2S")];
        let text = encoded(&v1::StreamHeader { deadline_ms: 1_900, ..head(&fields) }, None).unwrap();
        assert!(text.contains("starling-timeout: 1900ms\r\ngrpc-timeout: 1900m\r\n"), "{text}");
        assert!(encoded(&head(&fields), None).unwrap().contains("starling-timeout: 2s\r\ngrpc-timeout: 2S\r\n"));
    }

    #[test]
    fn framing_follows_the_declared_length() {
        let sized = v1::StreamHeader { no_body: false, has_content_length: true, content_length: 7, ..head(&[]) };
        assert!(encoded(&sized, None).unwrap().ends_with("traceparent: 00-t\r\ncontent-length: 7\r\n\r\n"));
        let unsized_ = v1::StreamHeader { no_body: false, ..head(&[]) };
        assert!(encoded(&unsized_, None).unwrap().ends_with("traceparent: 00-t\r\ntransfer-encoding: chunked\r\n\r\n"));
    }

    #[test]
    fn malformed_head_is_rejected() {
        let error_after = |change: fn(&mut v1::StreamHeader)| {
            let mut head = head(&[("a", "1"), ("b", "2")]);
            change(&mut head);
            encoded(&head, None).unwrap_err()
        };
        assert_eq!(error_after(|head| head.method = Bytes::from_static(b"GE T")), InvalidRequest::Method);
        assert_eq!(error_after(|head| head.method = Bytes::new()), InvalidRequest::Method);
        assert_eq!(error_after(|head| head.target = Bytes::from_static(b"/ HTTP/1.1\r\nx: y")), InvalidRequest::Target);
        assert_eq!(error_after(|head| head.authority = Bytes::from_static(b"a\r\nx: y")), InvalidRequest::Authority);
        let name = error_after(|head| head.headers[1].name = Bytes::from_static(b"x y"));
        assert_eq!(name, InvalidField::Name.into());
        let value = error_after(|head| head.headers[0].value = Bytes::from_static(b"1\r\n2"));
        assert_eq!(value, InvalidField::Value.into());
    }
}
