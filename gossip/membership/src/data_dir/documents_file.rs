//! The file `documents` and its spare. A node that lost its policies would serve denied callers until it reaches a member.
//!
//! Documents are signed, and merge in any order. So a node reads both files, and an outdated or damaged one does no harm.

use std::path::{Path, PathBuf};
use std::{fs, io};

use starling_documents::{Document, Store};
use starling_proto::{TrustDomain, atomic_file, clock};

use super::if_writable;

/// Adds the documents of both files to `store`. If the files differ, writes them again.
pub(crate) fn read(path: &Path, store: &mut Store) {
    let text = read_text(path);
    let spare_text = read_text(&spare_of(path));
    let is_intact = text == spare_text;

    let (mut documents, errors) = starling_documents::parse(&text, store.domain());
    for (line, error) in errors {
        tracing::warn!(path = %path.display(), line, %error, "a signed document is left out");
    }
    if !is_intact {
        documents.extend(starling_documents::parse(&spare_text, store.domain()).0);
    }
    store.merge(documents, clock::now_secs());

    if !is_intact {
        tracing::info!(path = %path.display(), "the signed documents and their spare differ, and are merged");
        if let Err(error) = write(path, store) {
            tracing::warn!(%error, "signed documents cannot be written to node.data_dir; going on without");
        }
    }
}

/// The documents of both files, for a process that does not own them.
pub(crate) fn peek(path: &Path, domain: &TrustDomain) -> Vec<Document> {
    let texts = [read_text(path), read_text(&spare_of(path))];
    texts.iter().flat_map(|text| starling_documents::parse(text, domain).0).collect()
}

/// Writes both files. The spare is not synced, because the next start repairs it from the main file. A full or read-only
/// disk is not an error.
pub(crate) fn write(path: &Path, store: &Store) -> io::Result<()> {
    let text = starling_documents::to_text(store.documents());

    let written = atomic_file::replace(path, text.as_bytes(), atomic_file::PRIVATE)
        .and_then(|()| atomic_file::replace_without_sync(&spare_of(path), text.as_bytes(), atomic_file::PRIVATE));
    if_writable(written).map(drop)
}

/// The text of a file. Empty if the file is missing or unreadable.
fn read_text(path: &Path) -> String {
    match fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "signed documents cannot be read");
            String::new()
        }
    }
}

fn spare_of(path: &Path) -> PathBuf {
    path.with_added_extension("spare")
}
