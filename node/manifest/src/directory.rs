//! Reads the documents of several files and directories as one set.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use starling_documents::{Refusal, RefusalKind};
use walkdir::{DirEntry, WalkDir};

use crate::file::sanitize_lines;
use crate::manifest::{Input, read};

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// Maximum number of files whose errors are shown.
const MAX_FAILED_FILES: usize = 20;

/// Reads files, directories with their subdirectories, or stdin for `-`.
///
/// # Errors
/// If anything is invalid, unreadable or empty: the rest could be mistaken for the whole set.
pub fn read_all(paths: &[PathBuf]) -> Result<Input, Refusal> {
    let mut files = Vec::new();
    for path in paths {
        files.extend(if path.is_dir() && path != Path::new("-") { files_in(path)? } else { vec![path.clone()] });
    }

    // Several paths may lead to the same file. Read it once.
    let mut canonical_paths = BTreeSet::new();
    files.retain(|file| canonical_paths.insert(file.canonicalize().unwrap_or_else(|_| file.clone())));

    let mut all = Input::default();
    let mut files_by_name = BTreeMap::new();
    let mut errors = Vec::new();
    for file in &files {
        match read(file, &mut files_by_name) {
            Ok(input) => {
                all.manifests.extend(input.manifests);
                all.skipped.extend(input.skipped);
            }
            Err(refusal) => errors.push(refusal.message),
        }
        if errors.len() == MAX_FAILED_FILES {
            break;
        }
    }

    if errors.is_empty() { Ok(all) } else { Err(Refusal::new(RefusalKind::Failed, errors.join("\n"), "")) }
}

/// Lists the document files below a directory, sorted by name. Skips hidden files and directories.
fn files_in(directory: &Path) -> Result<Vec<PathBuf>, Refusal> {
    let failed = |message: String, hint| Refusal::new(RefusalKind::Failed, sanitize_lines(&message), hint);
    let is_hidden = |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    let is_visible = |entry: &DirEntry| entry.depth() == 0 || !is_hidden(entry.path());
    let has_documents = |path: &Path| {
        path.extension().is_some_and(|own| EXTENSIONS.iter().any(|extension| own.eq_ignore_ascii_case(extension)))
    };

    let mut files = Vec::new();
    for entry in WalkDir::new(directory).follow_links(true).sort_by_file_name().into_iter().filter_entry(is_visible) {
        match entry {
            Ok(entry) if !entry.file_type().is_dir() && has_documents(entry.path()) => files.push(entry.into_path()),
            Ok(_) => {}
            // The lock files of editors are hidden links to nothing.
            Err(error) if error.depth() > 0 && error.path().is_some_and(is_hidden) => {}
            Err(error) => return Err(failed(error.to_string(), "")),
        }
    }

    if files.is_empty() {
        let message = format!("{}: there is no .yaml, .yml or .json file in this directory", directory.display());
        return Err(failed(message, "`starling delete` deletes the last documents of a source"));
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    fn policy(name: &str) -> String {
        format!(
            "{{apiVersion: starling/v1, kind: AuthorizationPolicy, metadata: {{name: {name}}}, spec: {{services: [db]}}}}"
        )
    }

    fn directory(files: &[(&str, &str)]) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir
    }

    fn names(paths: &[PathBuf]) -> Result<Vec<String>, String> {
        let input = read_all(paths).map_err(|refusal| refusal.message)?;
        Ok(input.manifests.iter().map(|manifest| manifest.document_name().name).collect())
    }

    #[test]
    fn each_visible_file_below_a_directory_is_read_once() {
        let [a, b] = ["a", "b"].map(policy);
        let dir = directory(&[("z/b.YML", &b), ("a.yaml", &a), ("README.md", "text"), (".github/ci.yml", "on: push")]);
        symlink("nowhere", dir.path().join(".#a.yaml")).unwrap();

        assert_eq!(names(&[dir.path().into(), dir.path().join("z/../a.yaml")]).unwrap(), ["a", "b"]);
    }

    #[test]
    fn incomplete_or_ambiguous_set_is_refused() {
        let a = policy("a");
        for (files, expected) in [
            (&[("README.md", "text")][..], "there is no .yaml"),
            (&[("a.yaml", &a), ("b.yaml", "")], "b.yaml: there is no document in it"),
            (&[("a.yaml", &a), ("b.yaml", &a)], "a.yaml, too"),
        ] {
            let message = names(&[directory(files).path().into()]).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }

        for target in ["nowhere", "."] {
            let dir = directory(&[("a.yaml", &a)]);
            symlink(target, dir.path().join("link")).unwrap();
            assert!(names(&[dir.path().into()]).is_err(), "{target}");
        }
    }

    #[test]
    fn output_of_get_all_is_read_without_the_mesh_document() {
        let mesh = "{apiVersion: starling/v1, kind: Mesh, metadata: {name: mesh}, spec: {}, status: {revision: 1}}";
        let dir = directory(&[("all.yaml", &format!("- {mesh}\n- {}\n", policy("a")))]);
        let input = read_all(&[dir.path().into()]).unwrap();

        assert_eq!((input.manifests.len(), input.skipped), (1, vec!["Mesh"]));
    }
}
