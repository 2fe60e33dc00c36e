//! Runs the shell commands of steps and probes.

use std::io::{Read, Seek, SeekFrom};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// An error has this many bytes of the end of the output.
const OUTPUT_TAIL: u64 = 600;

/// Kills a process group on drop.
struct Group(Pid);

impl Drop for Group {
    fn drop(&mut self) {
        // Usually all its processes have exited.
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}

/// Runs a command. Its end, or a drop of the future, kills what it has started. An error has the exit status and the last output.
pub async fn run_to_end(command: Command) -> Result<(), String> {
    let run = async {
        // A pipe would stay open while a process in the background has it.
        let (mut command, mut output) = (tokio::process::Command::from(command), tempfile::tempfile()?);
        command.process_group(0).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
        let mut child = command.spawn()?;
        let _group = child.id().map(|id| Group(Pid::from_raw(id.cast_signed())));
        let (status, mut tail) = (child.wait().await?, Vec::new());
        output.seek(SeekFrom::Start(output.metadata()?.len().saturating_sub(OUTPUT_TAIL)))?;
        output.take(OUTPUT_TAIL).read_to_end(&mut tail)?;
        std::io::Result::Ok((status, String::from_utf8_lossy(&tail).split_whitespace().collect::<Vec<_>>().join(" ")))
    };
    match run.await {
        Ok((status, _)) if status.success() => Ok(()),
        Ok((status, output)) if output.is_empty() => Err(status.to_string()),
        Ok((status, output)) => Err(format!("{status}: {output}")),
        Err(error) => Err(format!("the command cannot run: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_has_status_and_output_although_a_background_process_keeps_the_output_open() {
        let mut command = Command::new("sh");
        command.args(["-c", "tail -f /dev/null & echo no; echo database >&2; exit 3"]);
        assert_eq!(run_to_end(command).await, Err("exit status: 3: no database".to_owned()));
    }
}
