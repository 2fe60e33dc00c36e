//! Reads text files that users edit or copy, with the same handling of byte-order marks and Windows encodings
//! everywhere.

use std::io::{self, Read};

/// Why a file is not readable as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TextFileError {
    /// UTF-16 or UTF-32, as Notepad and PowerShell write it.
    #[error("it is UTF-16: save it as UTF-8")]
    Utf16,
    /// DER, PKCS#12, an archive or similar.
    #[error("it is binary, not text")]
    Binary,
    /// A legacy code page, shown as Windows-1252.
    #[error("line {line} is not UTF-8 (byte {byte:#04x}, in Windows-1252 '{character}'): save it as UTF-8")]
    CodePage {
        /// Line number, from 1.
        line: u32,
        /// The first byte that is not UTF-8.
        byte: u8,
        /// That byte in Windows-1252.
        character: char,
    },
}

/// Windows-1252 from 0x80 to 0x9f; the five unassigned bytes are C1 controls. Above that it equals ISO 8859-1.
const WINDOWS_1252: [char; 32] = [
    '€', '\u{81}', '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', '\u{8d}', 'Ž', '\u{8f}', '\u{90}', '‘', '’',
    '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', '\u{9d}', 'ž', 'Ÿ',
];

/// Reads a text file of at most `limit` bytes.
///
/// # Errors
/// If it cannot be read or exceeds the limit. If it is not text, the kind is `InvalidData` and the source a
/// [`TextFileError`].
pub fn read(file: impl Read, limit: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::other(format!("it has more than {limit} bytes")));
    }
    decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Decodes text, removing a byte-order mark.
pub fn decode(bytes: Vec<u8>) -> Result<String, TextFileError> {
    if is_utf16(&bytes) {
        return Err(TextFileError::Utf16);
    }
    // DER starts with a SEQUENCE in long form.
    if bytes.contains(&0) || matches!(bytes[..], [0x30, 0x80..=0x84, ..]) {
        return Err(TextFileError::Binary);
    }

    let mut text = String::from_utf8(bytes).map_err(|error| code_page(error.as_bytes(), &error.utf8_error()))?;
    if text.starts_with('\u{feff}') {
        text.drain(..'\u{feff}'.len_utf8());
    }
    // Line ends of classic Mac OS, which spreadsheets and some editors still write.
    if text.contains('\r') && !text.contains('\n') {
        text = text.replace('\r', "\n");
    }
    Ok(text)
}

fn code_page(bytes: &[u8], error: &std::str::Utf8Error) -> TextFileError {
    let (before, rest) = bytes.split_at(error.valid_up_to());
    let byte = rest.first().copied().unwrap_or_default();
    let character = match byte {
        0x80..=0x9f => WINDOWS_1252[usize::from(byte - 0x80)],
        _ => char::from(byte),
    };

    let line_ends = before.iter().enumerate().filter(|(index, byte)| match byte {
        b'\n' => true,
        b'\r' => before.get(index + 1) != Some(&b'\n'),
        _ => false,
    });
    TextFileError::CodePage { line: u32::try_from(1 + line_ends.count()).unwrap_or(u32::MAX), byte, character }
}

/// Detects a byte-order mark, or ASCII with every other byte zero.
fn is_utf16(bytes: &[u8]) -> bool {
    let every_other_is_zero = |first: usize| {
        let mut pairs = bytes.as_chunks::<2>().0.iter().take(8).peekable();
        pairs.peek().is_some() && pairs.all(|pair| pair[first] == 0 && pair[1 - first] != 0)
    };
    bytes.starts_with(&[0xff, 0xfe])
        || bytes.starts_with(&[0xfe, 0xff])
        || every_other_is_zero(0)
        || every_other_is_zero(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Zürich\nname = 'a'\n";

    #[test]
    fn byte_order_mark_and_mac_line_ends_are_removed() {
        assert_eq!(decode(format!("\u{feff}{TEXT}").into_bytes()).unwrap(), TEXT);
        assert_eq!(decode(TEXT.replace('\n', "\r").into_bytes()).unwrap(), TEXT);
        let windows = TEXT.replace('\n', "\r\n");
        assert_eq!(decode(windows.clone().into_bytes()).unwrap(), windows);
        assert_eq!(decode(Vec::new()).unwrap(), "");
    }

    #[test]
    fn utf16_is_named_with_and_without_byte_order_mark() {
        let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for text in [format!("\u{feff}{TEXT}"), TEXT.to_owned()] {
            assert_eq!(decode(utf16(&text, u16::to_le_bytes)), Err(TextFileError::Utf16));
            assert_eq!(decode(utf16(&text, u16::to_be_bytes)), Err(TextFileError::Utf16));
        }
    }

    #[test]
    fn code_page_is_named_with_its_line_and_character() {
        for (bytes, line, character) in
            [(&b"# Z\xfcrich"[..], 1, 'ü'), (b"a\r\nb\n\x93c\x94", 3, '“'), (b"a\rb\x80", 2, '€')]
        {
            let Err(TextFileError::CodePage { line: found, character: named, .. }) = decode(bytes.to_vec()) else {
                panic!("{bytes:?} was read")
            };
            assert_eq!((found, named), (line, character));
        }
        assert_eq!(decode(vec![0x30, 0x82, 1, 1]), Err(TextFileError::Binary));
    }

    #[test]
    fn file_over_the_limit_is_refused() {
        assert_eq!(read(&b"12345"[..], 5).unwrap(), "12345");
        assert!(read(&b"12345"[..], 4).unwrap_err().to_string().contains("more than 4 bytes"));
    }
}
