//! The directory of a search. Each run has a subdirectory with its scenario.
//!
//! While shrinking goes on, `shortest` is a link to the best run so far, so that even a killed search leaves a result.

use std::path::{Path, PathBuf};
use std::{fs, io};

use starling_experiment::html_with_replay;

use crate::chaos::reports::{REPORT_FILE, create_empty, write_file};
use crate::failure::Failure;

pub(super) const SCENARIO_FILE: &str = "scenario.yaml";
/// The output of `starling chaos run`.
pub(super) const LOG_FILE: &str = "run.log";
const FOUND_DIRECTORY: &str = "found";
const SHORTEST_DIRECTORY: &str = "shortest";
const CANDIDATE_PREFIX: &str = "try-";

pub(super) struct Evidence {
    out: PathBuf,
    /// The file of the virtual hosts, as the user has named it.
    services: PathBuf,
    /// The path from the subdirectory of a run to the directory in which its commands run.
    pub(super) path_to_commands: PathBuf,
}

impl Evidence {
    pub(super) fn create(out: &Path, commands: &Path, services: &Path) -> Result<Self, Failure> {
        create_empty(out)?;
        let path_to_commands = relative_path(&out.canonicalize()?.join(FOUND_DIRECTORY), &commands.canonicalize()?);
        Ok(Self { out: out.to_owned(), services: services.to_owned(), path_to_commands })
    }

    pub(super) fn round(&self, number: u64) -> PathBuf {
        self.out.join(format!("round-{number}"))
    }

    pub(super) fn candidate(&self, number: usize) -> PathBuf {
        self.out.join(format!("{CANDIDATE_PREFIX}{number}"))
    }

    pub(super) fn shortest_scenario(&self) -> PathBuf {
        self.out.join(SHORTEST_DIRECTORY).join(SCENARIO_FILE)
    }

    pub(super) fn shortest_report(&self) -> PathBuf {
        self.out.join(SHORTEST_DIRECTORY).join(REPORT_FILE)
    }

    /// Renames the directory of the failed round, and returns its new path.
    pub(super) fn keep_as_found(&self, round: u64) -> io::Result<PathBuf> {
        let found = self.out.join(FOUND_DIRECTORY);
        fs::rename(self.round(round), &found)?;
        self.link_shortest(&found).map(|()| found)
    }

    pub(super) fn link_shortest(&self, directory: &Path) -> io::Result<()> {
        let link = self.out.join(format!(".{SHORTEST_DIRECTORY}"));
        std::os::unix::fs::symlink(directory.file_name().unwrap_or_default(), &link)?;
        fs::rename(link, self.out.join(SHORTEST_DIRECTORY))
    }

    /// Keeps only the `best` candidate, and adds the replay commands to the reports. `rate`: how often the best one fails.
    pub(super) fn finish(&self, best: &Path, rate: &str) -> Result<(), Failure> {
        let [found, shortest] = [FOUND_DIRECTORY, SHORTEST_DIRECTORY].map(|name| self.out.join(name));
        if best != found {
            fs::remove_file(&shortest)?;
            fs::rename(best, &shortest)?;
            self.add_replay(&found, &format!("A shorter scenario is in {}.", shortest.display()))?;
        }

        for entry in fs::read_dir(&self.out)?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(CANDIDATE_PREFIX) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        self.add_replay(&shortest, &format!("Shortest scenario found; {rate}."))
    }

    pub(super) fn replay_command(&self, scenario: &Path) -> String {
        let [scenario, services] = [scenario, &self.services].map(Path::to_string_lossy);
        shlex::try_join(["starling", "chaos", "run", &scenario, "--up", &services]).expect("a path has no NUL")
    }

    fn add_replay(&self, directory: &Path, remark: &str) -> Result<(), Failure> {
        let file = directory.join(REPORT_FILE);
        let command = self.replay_command(&directory.join(SCENARIO_FILE));
        write_file(&file, html_with_replay(&fs::read_to_string(&file)?, &command, remark))
    }
}

/// Both paths are absolute and have no links.
fn relative_path(from: &Path, to: &Path) -> PathBuf {
    let common = from.iter().zip(to).take_while(|(from, to)| from == to).count();
    from.iter().skip(common).map(|_| "..".as_ref()).chain(to.iter().skip(common)).collect()
}
