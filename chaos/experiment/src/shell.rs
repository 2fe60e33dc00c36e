//! Runs the shell commands of steps and probes, and keeps their output.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use starling_proto::duration;

/// An error has the last lines of the output that fit this many characters, or the start of a longer last line.
const MAX_ERROR_CHARACTERS: usize = 300;
/// A report has this many bytes of the end of each output.
const REPORTED_TAIL_BYTES: u64 = 16 << 10;
const MAX_FILE_NAME_CHARACTERS: usize = 60;
/// Maximum size of an output that is parsed, in MiB.
pub(crate) const MAX_PARSED_MIB: u64 = 64;

/// Kills a process group on drop.
pub(crate) struct Group(Pid);

impl Group {
    /// The group that a child leads; `None` if it has been waited for.
    pub(crate) fn of(child: &tokio::process::Child) -> Option<Self> {
        child.id().map(|id| Self(Pid::from_raw(id.cast_signed())))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // Usually all its processes have exited.
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}

/// The output of one command, which can also be read after a timeout. It is in files, because a pipe would stay open
/// while a process in the background has it.
pub(crate) struct Capture {
    stdout: File,
    stderr: File,
}

impl Capture {
    pub(crate) fn new() -> Result<Self, String> {
        let file = || tempfile::tempfile().map_err(|error| cannot_run(&error));
        Ok(Self { stdout: file()?, stderr: file()? })
    }

    /// Runs a command. Its end, or a drop of the future, kills what it has started. An error has the exit status and the
    /// last output.
    pub(crate) async fn run(&self, command: Command) -> Result<(), String> {
        let run = async {
            let mut command = tokio::process::Command::from(command);
            command.process_group(0).stdin(Stdio::null());
            command.stdout(self.stdout.try_clone()?).stderr(self.stderr.try_clone()?);

            let mut child = command.spawn()?;
            let _group = Group::of(&child);
            child.wait().await
        };

        let status = run.await.map_err(|error| cannot_run(&error))?;
        if status.success() {
            return Ok(());
        }

        let output = last_lines(&self.output());
        Err(if output.is_empty() { status.to_string() } else { format!("{status}: {output}") })
    }

    /// The whole standard output.
    pub(crate) fn stdout(&self) -> Result<String, String> {
        let length = self.stdout.metadata().map_err(|error| error.to_string())?.len();
        if length > MAX_PARSED_MIB << 20 {
            return Err(format!("the command prints more than {MAX_PARSED_MIB} MiB"));
        }
        tail(&self.stdout, length).map_err(|error| error.to_string())
    }

    /// The end of the standard output and of the standard error, for reports.
    pub(crate) fn output(&self) -> String {
        let tails = [&self.stdout, &self.stderr].map(|file| tail(file, REPORTED_TAIL_BYTES).unwrap_or_default());
        let texts: Vec<_> = tails.iter().map(|text| text.trim_end()).filter(|text| !text.is_empty()).collect();
        texts.join("\n")
    }
}

/// Like [`Capture::run`], for a command whose output matters only in an error.
pub(crate) async fn run_to_end(command: Command) -> Result<(), String> {
    Capture::new()?.run(command).await
}

/// Limits the time of a command or a request.
pub(crate) async fn within<T>(limit: Duration, task: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let result = tokio::time::timeout(limit, task).await;
    result.unwrap_or_else(|_| Err(format!("no response within {}", duration::format_compound(limit))))
}

/// The last bytes of a file. An ellipsis stands for the rest.
pub(crate) fn tail(file: &File, bytes: u64) -> io::Result<String> {
    let length = file.metadata()?.len();
    let start = length.saturating_sub(bytes);

    let mut end = vec![0; usize::try_from(length - start).map_err(io::Error::other)?];
    file.read_exact_at(&mut end, start)?;
    Ok(format!("{}{}", if start > 0 { "…" } else { "" }, String::from_utf8_lossy(&end)))
}

/// The words of a text, with one space between them.
pub(crate) fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// A user's name for something, as a part of a file name.
pub(crate) fn file_name(name: &str) -> String {
    let safe = |character: char| if character.is_ascii_alphanumeric() || character == '-' { character } else { '_' };
    name.chars().take(MAX_FILE_NAME_CHARACTERS).map(safe).collect()
}

/// The end of an output, on one line.
pub(crate) fn last_lines(output: &str) -> String {
    let mut lines = output.lines().rev().map(one_line).filter(|line| !line.is_empty());
    let mut text: String = lines.next().unwrap_or_default().chars().take(MAX_ERROR_CHARACTERS).collect();

    for line in lines {
        if line.chars().count() + text.chars().count() >= MAX_ERROR_CHARACTERS {
            break;
        }
        text = format!("{line} {text}");
    }
    text
}

fn cannot_run(error: &io::Error) -> String {
    format!("the command cannot run: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[tokio::test]
    async fn error_has_status_and_output_although_a_background_process_keeps_the_output_open() {
        let command = shell("tail -f /dev/null & echo no; echo database >&2; exit 3");
        assert_eq!(run_to_end(command).await, Err("exit status: 3: no database".to_owned()));
    }

    #[tokio::test]
    async fn long_output_is_parsed_whole_and_reported_by_its_end() {
        let capture = Capture::new().unwrap();
        capture.run(shell("seq 100000; echo done >&2")).await.unwrap();

        assert_eq!(capture.stdout().unwrap().lines().count(), 100_000);
        let output = capture.output();
        assert!(output.starts_with('…') && output.ends_with("100000\ndone") && output.len() < 17_000);
    }
}
