//! The answers of a client. `docs/reference/chaos-search.md` describes the protocol.

/// An error shows this many characters of a line.
const MAX_SHOWN_CHARACTERS: usize = 200;

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The request took effect. Has the value of a `read`, or the values of a `list`.
    Ok(Vec<u64>),
    /// The request had no effect, and never will.
    Fail(String),
    /// The request may take effect at any later time.
    Unknown(String),
}

/// A line that begins with the number of the request, but is no answer to it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("answers `{request}` with `{line}`, but {rule}")]
pub(crate) struct MalformedAnswer {
    request: String,
    line: String,
    rule: &'static str,
}

impl Answer {
    /// Reads a line of the client's output while the request with this `number` is pending. Returns `None` for any other
    /// output.
    pub(super) fn parse(line: &str, number: u64, request: &str) -> Result<Option<Self>, MalformedAnswer> {
        let mut words = line.split_whitespace();
        if words.next() != Some(&number.to_string()) {
            return Ok(None);
        }

        let malformed = |rule| MalformedAnswer { request: request.to_owned(), line: shortened(line.trim()), rule };
        let answer = match words.next() {
            Some("ok") => {
                // A misprinted value, such as Python's b'7', must not count as a value of the store.
                let values: Result<Vec<u64>, _> = words.map(str::parse).collect();
                match (request.split(' ').next(), values) {
                    (Some("list"), Ok(values)) => Self::Ok(values),
                    (Some("list"), Err(_)) => return Err(malformed("only numbers may follow ok")),
                    (Some("read"), Ok(values)) if values.len() <= 1 => Self::Ok(values),
                    (Some("read"), _) => {
                        return Err(malformed("only a number may follow ok, or nothing for a missing key"));
                    }
                    (_, Ok(values)) if values.is_empty() => Self::Ok(values),
                    _ => return Err(malformed("nothing may follow ok")),
                }
            }
            Some("fail") => Self::Fail(shortened(&words.collect::<Vec<_>>().join(" "))),
            Some("unknown") => Self::Unknown(shortened(&words.collect::<Vec<_>>().join(" "))),
            _ => return Err(malformed("ok, fail or unknown must follow the number")),
        };
        Ok(Some(answer))
    }

    /// The values of a successful request, or else the cause.
    pub(crate) fn into_result(self) -> Result<Vec<u64>, String> {
        match self {
            Self::Ok(values) => Ok(values),
            Self::Fail(text) if text.is_empty() => Err("the client answers fail".to_owned()),
            Self::Unknown(text) if text.is_empty() => Err("the client answers unknown".to_owned()),
            Self::Fail(text) | Self::Unknown(text) => Err(text),
        }
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(MAX_SHOWN_CHARACTERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_told_from_other_output() {
        for (request, line, expected) in [
            ("read k", "7 ok 12\r\n", Some(Answer::Ok(vec![12]))),
            ("read k", "7 ok \n", Some(Answer::Ok(Vec::new()))),
            ("list k", "7 ok 1 2", Some(Answer::Ok(vec![1, 2]))),
            ("cas k 1 2", "7 fail", Some(Answer::Fail(String::new()))),
            ("write k 1", "7 unknown timed  out", Some(Answer::Unknown("timed out".to_owned()))),
            ("read k", "6 ok 12", None),
            ("read k", "77 ok 12", None),
            ("read k", "connected", None),
            ("read k", "\n", None),
        ] {
            assert_eq!(Answer::parse(line, 7, request), Ok(expected), "{line}");
        }
    }

    #[test]
    fn misprinted_answer_is_no_result_of_the_store() {
        for (request, line) in [
            ("read k", "7 ok b'12'"),
            ("read k", "7 ok None"),
            ("read k", "7 ok 1 2"),
            ("list k", "7 ok [1, 2]"),
            ("cas k 1 2", "7 ok 0"),
            ("write k 1", "7 OK"),
            ("write k 1", "7"),
        ] {
            assert!(Answer::parse(line, 7, request).unwrap_err().to_string().contains(line));
        }
    }
}
