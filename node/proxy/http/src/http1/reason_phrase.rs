use bytes::Bytes;

use crate::http1::is_value;

/// Maximum length of a reason phrase, in bytes. It keeps the head of a response within the limit of the hop.
const MAX_REASON_BYTES: usize = 1024;

/// The text after the status code (RFC 9112, section 4), safe to write into a status line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReasonPhrase(Bytes);

impl ReasonPhrase {
    /// `None` if the text is empty, is too long, or has a control character.
    pub fn new(text: Bytes) -> Option<Self> {
        ((1..=MAX_REASON_BYTES).contains(&text.len()) && is_value(&text)).then_some(Self(text))
    }

    /// The text, which need not be UTF-8.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The text, for the hop.
    pub fn into_bytes(self) -> Bytes {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phrase_cannot_break_the_status_line() {
        for text in ["", "OK\r\nset-cookie: a=1", "a\nb", "a\0", "a\x7f", &"a".repeat(MAX_REASON_BYTES + 1)] {
            assert_eq!(ReasonPhrase::new(text.to_owned().into()), None, "{text:?}");
        }
    }
}
