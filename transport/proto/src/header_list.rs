//! The headers of one HTTP message, as the lines of HTTP/1.1 and an index.
//!
//! A field is validated and classified once, when it is added. After that, a lookup of a [`Known`] name tests one bit, and
//! forwarding a field is one copy.

mod known;

use std::fmt;

pub use self::known::{Known, KnownSet};

/// The longest name that HTTP libraries accept, in bytes.
pub const MAX_NAME_LENGTH: usize = u16::MAX as usize;

const SEPARATOR: &[u8] = b": ";
const CRLF: &[u8] = b"\r\n";
/// Initial capacity of a list. Few messages need more.
const USUAL_BYTES: usize = 768;
const USUAL_FIELDS: usize = 16;

/// Valid headers in their order. Names are in lower case, and values have no whitespace around them.
#[derive(Clone, Default)]
pub struct HeaderList {
    /// All fields as `name: value` lines with CR LF. The line of a removed field stays here, and only leaves `index`.
    lines: Vec<u8>,
    index: Vec<Entry>,
    /// The known names that occur in `index`.
    present: KnownSet,
}

/// The position of one field's line in `HeaderList::lines`.
#[derive(Clone, Copy)]
struct Entry {
    start: u32,
    end: u32,
    name_length: u16,
    known: Option<Known>,
}

/// One field of a [`HeaderList`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Field<'l> {
    line: &'l [u8],
    name_length: u16,
    known: Option<Known>,
}

/// A [`Field`] outside a list.
#[derive(Debug, Clone)]
pub(crate) struct OwnedField {
    line: Box<[u8]>,
    name_length: u16,
    known: Option<Known>,
}

impl OwnedField {
    /// Validates and copies a field; `None` if its name or value is invalid.
    pub(crate) fn new(name: &[u8], value: &[u8]) -> Option<Self> {
        let mut list = HeaderList::default();
        list.try_append(name, value).ok()?;

        let Field { line, name_length, known } = list.iter().next()?;
        Some(Self { line: line.into(), name_length, known })
    }

    pub(crate) fn as_field(&self) -> Field<'_> {
        Field { line: &self.line, name_length: self.name_length, known: self.known }
    }
}

/// Why a field is not valid in HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidField {
    /// Malformed name.
    #[error("the name of a header is not a token")]
    Name,
    /// Malformed value.
    #[error("the value of a header holds a control character")]
    Value,
}

/// A name to look for: a [`Known`] one, or text in lower case.
pub trait Name: Copy {
    /// The name in lower case.
    fn text(&self) -> &str;

    /// The name as a `Known` value. Always `None` for text, which is compared byte by byte instead.
    fn known(self) -> Option<Known>;
}

impl Name for Known {
    fn text(&self) -> &str {
        self.as_str()
    }

    #[inline]
    fn known(self) -> Option<Known> {
        Some(self)
    }
}

impl Name for &str {
    #[inline]
    fn text(&self) -> &str {
        self
    }

    #[inline]
    fn known(self) -> Option<Known> {
        None
    }
}

impl<'l> Field<'l> {
    /// The name in lower case.
    #[inline]
    pub fn name(self) -> &'l [u8] {
        &self.line[..self.name_length.into()]
    }

    /// The value, without whitespace around it.
    #[inline]
    pub fn value(self) -> &'l [u8] {
        &self.line[usize::from(self.name_length) + SEPARATOR.len()..self.line.len() - CRLF.len()]
    }

    /// The whole line in HTTP/1.1, with CR LF.
    #[inline]
    pub const fn line(self) -> &'l [u8] {
        self.line
    }

    /// The name, if it is a [`Known`] one.
    #[inline]
    pub const fn known(self) -> Option<Known> {
        self.known
    }

    /// Whether it has this name.
    #[inline]
    pub fn is(self, name: impl Name) -> bool {
        name.known().map_or_else(|| self.name() == name.text().as_bytes(), |known| self.known == Some(known))
    }

    /// Whether it has one of these names.
    #[inline]
    pub fn is_any(self, names: KnownSet) -> bool {
        self.known.is_some_and(|known| names.contains(known))
    }

    /// The name as text.
    pub fn name_text(self) -> &'l str {
        str::from_utf8(self.name()).expect("a token is ASCII")
    }
}

impl HeaderList {
    /// A list without fields.
    pub const EMPTY: &Self = &Self { lines: Vec::new(), index: Vec::new(), present: KnownSet::of(&[]) };

    /// Validates a field, and adds it at the end.
    ///
    /// # Errors
    /// If it is invalid. The list stays as it was.
    pub fn try_append(&mut self, name: &[u8], value: &[u8]) -> Result<(), InvalidField> {
        let name_length = u16::try_from(name.len()).ok().filter(|length| *length > 0).ok_or(InvalidField::Name)?;
        if !is_value(value) {
            return Err(InvalidField::Value);
        }

        let value = value.trim_ascii();
        let start = self.reserve(name.len() + SEPARATOR.len() + value.len() + CRLF.len());
        self.lines.extend_from_slice(name);
        for byte in &mut self.lines[start..] {
            *byte = LOWERCASE_TOKEN[usize::from(*byte)];
            if *byte == 0 {
                self.lines.truncate(start);
                return Err(InvalidField::Name);
            }
        }

        let known = Known::of(&self.lines[start..]);
        self.lines.extend_from_slice(SEPARATOR);
        self.lines.extend_from_slice(value);
        self.lines.extend_from_slice(CRLF);
        self.add_entry(start, name_length, known);
        Ok(())
    }

    /// Adds a field that the caller knows to be valid. An invalid field is left out, and panics in a debug build.
    pub fn append(&mut self, name: impl Name, value: impl AsRef<[u8]>) {
        let result = self.try_append(name.text().as_bytes(), value.as_ref());
        debug_assert_eq!(result, Ok(()), "{}", name.text());
    }

    /// Like [`Self::append`], in place of all fields of this name.
    pub fn set(&mut self, name: impl Name, value: impl AsRef<[u8]>) {
        self.remove(name);
        self.append(name, value);
    }

    /// Adds a field of another list.
    pub fn push(&mut self, field: Field<'_>) {
        let start = self.reserve(field.line.len());
        self.lines.extend_from_slice(field.line);
        self.add_entry(start, field.name_length, field.known);
    }

    /// Removes all fields of this name.
    pub fn remove(&mut self, name: impl Name) {
        if self.contains(name) {
            self.retain(|field| !field.is(name));
        }
    }

    /// Keeps only the fields that meet the condition.
    pub fn retain(&mut self, mut is_kept: impl FnMut(Field<'_>) -> bool) {
        self.index.retain(|entry| is_kept(entry.field(&self.lines)));
        self.present = self.index.iter().filter_map(|entry| entry.known).fold(KnownSet::default(), KnownSet::with);
    }

    /// All fields.
    #[inline]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Field<'_>> + Clone {
        self.index.iter().map(|entry| entry.field(&self.lines))
    }

    /// The first value of this name.
    #[inline]
    pub fn get(&self, name: impl Name) -> Option<&[u8]> {
        self.get_all(name).next()
    }

    /// The values of this name.
    #[inline]
    pub fn get_all(&self, name: impl Name) -> impl DoubleEndedIterator<Item = &[u8]> {
        let is_absent = name.known().is_some_and(|known| !self.present.contains(known));
        let candidates = if is_absent { &[][..] } else { &self.index };
        candidates.iter().map(|entry| entry.field(&self.lines)).filter(move |field| field.is(name)).map(Field::value)
    }

    /// The members of the comma-separated lists in all fields of this name (RFC 9110, section 5.6.1).
    pub fn members(&self, name: impl Name) -> impl Iterator<Item = &[u8]> {
        self.get_all(name).flat_map(split_list)
    }

    /// Whether the first proxy says that its client uses TLS; `None` if none names a scheme. Traefik writes `wss` for an upgrade.
    #[must_use]
    pub fn reports_tls(&self) -> Option<bool> {
        let scheme = self.members(Known::ForwardedProto).next().or_else(|| self.forwarded_scheme())?;
        Some(scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss"))
    }

    /// The `proto` parameter of the first member of `Forwarded`, without quotes (RFC 7239, section 5.4).
    fn forwarded_scheme(&self) -> Option<&[u8]> {
        let mut pairs = self.members(Known::Forwarded).next()?.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let (_, scheme) =
            pairs.find_map(|pair| pair.split_at_checked(6).filter(|(key, _)| key.eq_ignore_ascii_case(b"proto=")))?;
        Some(scheme.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(scheme))
    }

    /// Whether the [members](Self::members) of this name include `word`, ignoring case.
    #[inline]
    pub fn has_member(&self, name: impl Name, word: &str) -> bool {
        self.contains(name) && self.members(name).any(|member| member.eq_ignore_ascii_case(word.as_bytes()))
    }

    /// Whether there is a field of this name.
    #[inline]
    pub fn contains(&self, name: impl Name) -> bool {
        name.known().map_or_else(|| self.get(name).is_some(), |known| self.present.contains(known))
    }

    /// Whether there is a field of one of these names.
    #[inline]
    pub const fn contains_any(&self, names: KnownSet) -> bool {
        self.present.intersects(names)
    }

    /// Number of fields.
    pub const fn len(&self) -> usize {
        self.index.len()
    }

    /// Whether there is no field.
    pub const fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// An upper bound for the size of all lines, in bytes.
    pub const fn max_encoded_length(&self) -> usize {
        self.lines.len()
    }

    /// The further hop-by-hop headers that `Connection` names (RFC 9110, section 7.6.1); usually none.
    #[inline]
    pub fn connection_options(&self) -> ConnectionOptions {
        if self.contains(Known::Connection) { ConnectionOptions::of(self) } else { ConnectionOptions::default() }
    }

    /// Makes room for a line of `length` bytes, and returns the offset at which that line will begin.
    #[inline]
    fn reserve(&mut self, length: usize) -> usize {
        if self.index.capacity() == 0 {
            self.lines = Vec::with_capacity(USUAL_BYTES);
            self.index = Vec::with_capacity(USUAL_FIELDS);
        }
        self.lines.reserve(length);
        self.lines.len()
    }

    #[inline]
    fn add_entry(&mut self, start: usize, name_length: u16, known: Option<Known>) {
        let [start, end] = [start, self.lines.len()].map(|at| u32::try_from(at).expect("a head is far below 4 GiB"));
        self.index.push(Entry { start, end, name_length, known });
        self.present = known.map_or(self.present, |known| self.present.with(known));
    }
}

impl Entry {
    #[inline]
    fn field(self, lines: &[u8]) -> Field<'_> {
        Field { line: &lines[self.start as usize..self.end as usize], name_length: self.name_length, known: self.known }
    }
}

impl<N: AsRef<[u8]>, V: AsRef<[u8]>> FromIterator<(N, V)> for HeaderList {
    /// Invalid fields are left out.
    fn from_iter<I: IntoIterator<Item = (N, V)>>(fields: I) -> Self {
        let mut list = Self::default();
        for (name, value) in fields {
            let _ = list.try_append(name.as_ref(), value.as_ref());
        }
        list
    }
}

impl PartialEq for HeaderList {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for HeaderList {}

impl fmt::Debug for HeaderList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl fmt::Debug for Field<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name_text(), self.value().escape_ascii())
    }
}

/// The names of the hop-by-hop headers that a `Connection` header lists, sorted and in lower case.
/// [`HeaderList::connection_options`] collects them.
#[derive(Debug, Default)]
pub struct ConnectionOptions(Vec<Vec<u8>>);

impl ConnectionOptions {
    fn of(headers: &HeaderList) -> Self {
        // These options name no header, or one that is hop-by-hop anyway.
        const COMMON: [&str; 5] = ["keep-alive", "close", "upgrade", "te", "transfer-encoding"];

        let is_common = |option: &[u8]| COMMON.iter().any(|common| option.eq_ignore_ascii_case(common.as_bytes()));
        let options = headers.members(Known::Connection).filter(|option| !is_common(option));
        let mut names: Vec<_> = options.map(<[u8]>::to_ascii_lowercase).collect();
        names.sort_unstable();
        Self(names)
    }

    /// Whether `Connection` names this field.
    #[inline]
    pub fn contains(&self, field: Field<'_>) -> bool {
        !self.0.is_empty() && self.0.binary_search_by(|name| name[..].cmp(field.name())).is_ok()
    }
}

/// The members of a comma-separated list (RFC 9110, section 5.6.1).
pub fn split_list(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Whether this is a valid header name or method.
pub fn is_token(bytes: &[u8]) -> bool {
    !bytes.is_empty() && bytes.iter().all(|byte| LOWERCASE_TOKEN[usize::from(*byte)] != 0)
}

/// Whether this is a header name as HTTP/2 writes it.
pub fn is_lowercase_token(bytes: &[u8]) -> bool {
    !bytes.is_empty() && bytes.iter().all(|byte| *byte != 0 && LOWERCASE_TOKEN[usize::from(*byte)] == *byte)
}

/// Whether this is a valid header value.
pub fn is_value(bytes: &[u8]) -> bool {
    // Without an early exit, the compiler can check many bytes at once.
    bytes.iter().fold(true, |is_valid, byte| is_valid & matches!(byte, b'\t' | 0x20..=0x7e | 0x80..))
}

/// Each character of a token in lower case (RFC 9110, section 5.6.2), and 0 for all others.
const LOWERCASE_TOKEN: [u8; 256] = {
    let mut table = [0; 256];
    let mut byte = 0_u8;
    while byte.is_ascii() {
        let is_symbol = matches!(byte, b'!' | b'#'..=b'\'' | b'*' | b'+' | b'-' | b'.' | b'^'..=b'`' | b'|' | b'~');
        if is_symbol || byte.is_ascii_alphanumeric() {
            table[byte as usize] = byte.to_ascii_lowercase();
        }
        byte += 1;
    }
    table
};

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(headers: &HeaderList) -> String {
        headers.iter().map(|field| String::from_utf8_lossy(field.line())).collect()
    }

    #[test]
    fn fields_are_normalized_and_keep_their_order() {
        let headers = HeaderList::from_iter([("Accept", " a\t"), ("X-One", ""), ("ACCEPT", "b c")]);

        assert_eq!(text(&headers), "accept: a\r\nx-one: \r\naccept: b c\r\n");
        assert_eq!(headers.get_all("accept").collect::<Vec<_>>(), [&b"a"[..], b"b c"]);
    }

    #[test]
    fn invalid_field_leaves_no_trace() {
        let mut headers = HeaderList::from_iter([("a", "1")]);
        let long_name = "a".repeat(MAX_NAME_LENGTH + 1);

        for name in ["", "a b", "a:", "a\r\nb", "\"", "\0", "é", ":status", &long_name] {
            assert_eq!(headers.try_append(name.as_bytes(), b"1"), Err(InvalidField::Name), "{name:?}");
        }
        for value in ["1\r\nb: 2", "1\n", "\r", "\0", "\x7f", "\x0c"] {
            assert_eq!(headers.try_append(b"host", value.as_bytes()), Err(InvalidField::Value), "{value:?}");
        }

        assert_eq!(text(&headers), "a: 1\r\n");
        assert!(!headers.contains(Known::Host));
    }

    #[test]
    fn connection_names_fields_in_any_case_beside_members_outside_ascii() {
        let headers = HeaderList::from_iter([
            ("connection", "X-B, é, Close"),
            ("x-a", "1"),
            ("connection", "x-a"),
            ("x-b", "1"),
            ("x-c", "1"),
        ]);
        let options = headers.connection_options();

        let named: Vec<_> = headers.iter().filter(|field| options.contains(*field)).map(Field::name_text).collect();
        assert_eq!(named, ["x-a", "x-b"]);
        assert!(headers.has_member(Known::Connection, "close"));
    }

    proptest! {
        #[test]
        fn index_agrees_with_a_search_after_any_edits(edits in prop::collection::vec((0..3, "host|te|date|x", "[ab]"), 0..20)) {
            let mut headers = HeaderList::default();
            let mut expected = Vec::new();
            for (edit, name, value) in &edits {
                match edit {
                    0 => headers.append(name.as_str(), value),
                    1 => headers.set(name.as_str(), value),
                    _ => headers.remove(name.as_str()),
                }
                expected.retain(|(other, _)| *edit == 0 || *other != name);
                if *edit < 2 {
                expected.push((name, value));
                }
            }

            prop_assert_eq!(&headers, &expected.into_iter().collect());
            for known in [Known::Host, Known::Te, Known::Date] {
                prop_assert_eq!(headers.contains(known), headers.contains(known.as_str()));
                prop_assert!(headers.get_all(known).eq(headers.get_all(known.as_str())));
            }
        }
    }
}
