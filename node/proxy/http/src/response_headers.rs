//! The headers of a response on their way to a client.

use bytes::BytesMut;
use http::header::{CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue};
use starling_proto::mesh::v1;

use crate::headers::{self, InvalidHeader, MAX_NAME_LENGTH};
use crate::http1::{is_lowercase_token, is_value, put_header};

/// Valid headers of a response. They keep the format of the hop until something needs a map: HTTP/2, or a change.
#[derive(Debug)]
pub struct ResponseHeaders(Format);

#[derive(Debug)]
enum Format {
    /// All fields are [plain](is_plain).
    Wire {
        fields: Vec<v1::Header>,
        content_length: Option<u64>,
    },
    Map(HeaderMap),
}

impl From<HeaderMap> for ResponseHeaders {
    fn from(headers: HeaderMap) -> Self {
        Self(Format::Map(headers))
    }
}

impl ResponseHeaders {
    /// Takes the headers from the head of a response. `needs_map` spares an HTTP/2 response a second validation.
    pub fn take_from(head: &mut v1::ResponseHead, needs_map: bool) -> Result<Self, InvalidHeader> {
        let fields = std::mem::take(&mut head.headers);
        let content_length = head.has_content_length.then_some(head.content_length);

        if !needs_map && fields.iter().all(is_plain) {
            return Ok(Self(Format::Wire { fields, content_length }));
        }
        Ok(with_length(headers::response_from_wire(head.status, fields)?, content_length).into())
    }

    /// The first value of a header. For `Content-Length`, see [`Self::content_length`].
    #[inline]
    pub fn get(&self, name: &HeaderName) -> Option<&[u8]> {
        match &self.0 {
            Format::Wire { fields, .. } => {
                fields.iter().find(|field| field.name == name.as_str()).map(|field| &field.value[..])
            }
            Format::Map(headers) => headers.get(name).map(HeaderValue::as_bytes),
        }
    }

    /// The declared length of the body.
    pub fn content_length(&self) -> Option<u64> {
        match &self.0 {
            Format::Wire { content_length, .. } => *content_length,
            Format::Map(headers) => headers::content_length(headers),
        }
    }

    /// Appends the lines of HTTP/1.1, except `Content-Length`.
    pub fn put(&self, head: &mut BytesMut) {
        match &self.0 {
            Format::Wire { fields, .. } => {
                for field in fields {
                    put_header(head, &field.name, &field.value);
                }
            }
            Format::Map(headers) => {
                for (name, value) in headers.iter().filter(|(name, _)| **name != CONTENT_LENGTH) {
                    put_header(head, name.as_ref(), value.as_bytes());
                }
            }
        }
    }

    /// Changes the headers as a map.
    pub fn edit<T>(&mut self, change: impl FnOnce(&mut HeaderMap) -> T) -> T {
        let mut headers = std::mem::replace(self, HeaderMap::new().into()).into_map();
        let result = change(&mut headers);
        *self = headers.into();
        result
    }

    /// The headers as a map.
    pub fn into_map(self) -> HeaderMap {
        match self.0 {
            Format::Wire { fields, content_length } => {
                with_length(headers::from_wire(fields, 1).expect("plain fields are valid"), content_length)
            }
            Format::Map(headers) => headers,
        }
    }
}

/// Whether [`headers::from_wire`] would keep the field as it is.
fn is_plain(v1::Header { name, value }: &v1::Header) -> bool {
    let is_end_to_end = name != "content-length" && !headers::is_hop_by_hop(name);
    let is_trimmed = value.trim_ascii().len() == value.len();
    is_end_to_end && is_trimmed && name.len() <= MAX_NAME_LENGTH && is_lowercase_token(name) && is_value(value)
}

fn with_length(mut headers: HeaderMap, content_length: Option<u64>) -> HeaderMap {
    if let Some(length) = content_length {
        headers.insert(CONTENT_LENGTH, length.into());
    }
    headers
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn field() -> impl Strategy<Value = v1::Header> {
        let name = "a|b|A|date|te|upgrade|connection|content-length|Content-Length|transfer-encoding|a b|:status|";
        let value = "[a-z]{0,3}|trailers|[ \t]?é[ \t]?|a\r\nb: c|\x00|\x7f";
        (name, value).prop_map(|(name, value)| v1::Header { name: name.into(), value: value.into() })
    }

    /// Only the order of the values of one name has a meaning.
    fn lines(headers: &ResponseHeaders) -> Vec<String> {
        let mut head = BytesMut::new();
        headers.put(&mut head);

        let mut lines: Vec<_> = str::from_utf8(&head).unwrap().split("\r\n").map(str::to_owned).collect();
        lines.sort_by_key(|line| line.split(':').next().map(str::to_owned));
        lines
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        #[test]
        fn client_gets_the_same_with_and_without_a_map(
            headers in prop::collection::vec(field(), 0..4),
            status in prop::sample::select(&[200, 426]),
            has_content_length: bool,
        ) {
            let head = v1::ResponseHead { status, headers, has_content_length, content_length: 7, ..Default::default() };

            let direct = ResponseHeaders::take_from(&mut head.clone(), false);
            let mapped = ResponseHeaders::take_from(&mut head.clone(), true);
            prop_assert_eq!(direct.as_ref().err(), mapped.as_ref().err());

            if let (Ok(direct), Ok(mapped)) = (direct, mapped) {
                prop_assert_eq!(lines(&direct), lines(&mapped));
                prop_assert_eq!(direct.content_length(), has_content_length.then_some(7));
                prop_assert_eq!(direct.get(&http::header::DATE), mapped.get(&http::header::DATE));
                prop_assert_eq!(direct.into_map(), mapped.into_map());
            }
        }
    }
}
