//! Signing and publishing of documents, for all commands that change them.
//!
//! The "directory" is the CA directory. It holds the owner's key and a copy of the documents, and one command at a time can
//! open it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use starling_admin::{ClientError, DocumentsReport, SharedSigner};
use starling_apply::{
    RouteChange, changed_homes, check_mesh, merge_checked, present, store_of, store_of_file, verified_documents,
};
use starling_documents::{Author, Document, DocumentName, HomeDocument, MESH_KIND, Store};
use starling_identity::SigningKey;
use starling_identity::ca::{self, Administrator, CaError, RecoveryKey};
use starling_proto::{Finding, TrustDomain, atomic_file, clock, node_list, text_file};
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::args::{Global, PrivateKey, path};
use crate::failure::{Exit, Failure};
use crate::output::{self, print_result};
use crate::removal;

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for another command that signs with the same directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a file with signed documents, in bytes.
pub(crate) const MAX_FILE: u64 = 256 << 20;

/// The key that signs, unless that is the global `--key`.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SignerArguments {
    /// Directory that `ca init` created; its admin.key signs
    #[arg(long, value_name = "DIR", value_parser = path(), conflicts_with = "key_file")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) known: KnownArguments,
}

/// Source of the current documents of the mesh.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct KnownArguments {
    /// Documents of the mesh, for a machine without an agent: the output of `starling get all --signed` on any host
    #[arg(long = "documents", value_name = "FILE", value_parser = path())]
    pub(crate) documents: Option<PathBuf>,
}

/// Destination of signed documents.
#[derive(Debug, Default, Args)]
pub(crate) struct OutArguments {
    /// Write the signed documents to a file instead; `starling apply -f FILE` on any host puts them into effect
    #[arg(long, value_name = "FILE", value_parser = path())]
    out: Option<PathBuf>,
}

/// A signing key with the documents that new versions build on.
pub(crate) struct Signing {
    pub(crate) signer: SharedSigner,
    /// Documents of the mesh.
    pub(crate) present: Store,
    /// Also has the documents of the directory. New versions follow these, because the mesh may have lost some.
    pub(crate) store: Store,
    /// Directory of the authority, if its key signs.
    pub(crate) dir: Option<PathBuf>,
    /// The source of new versions. `None` keeps that of each document.
    pub(crate) source: Option<String>,
}

/// Result of publishing documents.
pub(crate) enum Published {
    /// The documents are in effect.
    InEffect,
    /// The documents were written to this file.
    File(PathBuf),
}

impl SignerArguments {
    pub(crate) fn of_authority(dir: PathBuf) -> Self {
        Self { dir: Some(dir), ..Self::default() }
    }

    /// Reads the key, and the documents of the directory and of the running mesh.
    pub(crate) async fn open(&self, global: &Global) -> Result<Signing, Failure> {
        if let Some(dir) = &self.dir {
            return Signing::of_authority(global, dir, &self.known).await;
        }

        let PrivateKey(signer) = global.key.clone().ok_or_else(|| {
            let hint = "--dir DIR signs with the key of the authority, --key FILE with that of an administrator";
            Failure::new(Exit::Usage, "no signing key is given", hint)
        })?;

        let store = match (&self.known.documents, agent_documents(global).await?) {
            (Some(file), _) => store_of_file(&read_text(file, MAX_FILE)?, file)?,
            (None, Some(report)) => store_of(&report)?,
            (None, None) => {
                let hint = "name an agent with --admin ssh://HOST, or the documents of the mesh with --documents: \
                            `starling get all --signed` writes them on any host";
                return Err(Failure::new(Exit::Unreachable, "the documents of the mesh are not known here", hint));
            }
        };
        Ok(Signing { signer, present: store.clone(), store, dir: None, source: None })
    }

    pub(crate) const fn is_given(&self, global: &Global) -> bool {
        self.dir.is_some() || global.key.is_some()
    }
}

impl KnownArguments {
    /// The documents of the mesh, verified; none if no agent runs here and no file is named.
    pub(crate) async fn read(&self, global: &Global, domain: &TrustDomain) -> Result<Vec<Document>, Failure> {
        if let Some(file) = &self.documents {
            let text = read_text(file, MAX_FILE)?;
            // A mesh has no documents until the first command signs one.
            if text.lines().all(|line| line.trim().is_empty() || line.starts_with('#')) {
                return Ok(Vec::new());
            }
            let store = store_of_file(&text, file)?;
            check_mesh(store.domain(), domain)?;
            return Ok(store.documents().cloned().collect());
        }

        let Some(report) = agent_documents(global).await? else { return Ok(Vec::new()) };
        Ok(verified_documents(&report, domain)?)
    }
}

impl OutArguments {
    pub(crate) const fn is_given(&self) -> bool {
        self.out.is_some()
    }

    /// Publishes documents that [`merge_checked`] has added to `store`, or writes them to the file of `--out`.
    pub(crate) async fn publish(
        &self,
        global: &Global,
        present: &Store,
        store: &Store,
        signed: &[Document],
    ) -> Result<Published, Failure> {
        if let Some(file) = &self.out {
            let documents = removal::with_replacements(present, store, signed);
            std::fs::write(file, starling_documents::to_text(store.mesh_documents().chain(&documents)))
                .map_err(|error| Failure::new(Exit::Failed, format!("{}: {error}", file.display()), ""))?;
            return Ok(Published::File(file.clone()));
        }
        publish(global, store, signed).await?;
        Ok(Published::InEffect)
    }
}

impl Signing {
    /// The key of an authority, with the documents of its directory and of the running mesh.
    pub(crate) async fn of_authority(global: &Global, dir: &Path, known: &KnownArguments) -> Result<Self, Failure> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        let administrator = loop {
            match Administrator::open(dir) {
                Err(CaError::Busy(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(LOCK_POLL_INTERVAL).await;
                }
                opened => break opened?,
            }
        };

        let known = known.read(global, administrator.trust_domain()).await?;
        let (store, recovery_key) = ca::open_store(&administrator, known.clone())?;
        if let Some(key) = recovery_key {
            save_recovery_key(&key, dir);
        }
        let present = present(&store, known);
        Ok(Self { signer: Arc::new(administrator), present, store, dir: Some(dir.to_owned()), source: None })
    }

    /// The same key for reading other nodes. It does not keep the directory of the authority locked.
    pub(crate) fn into_reader(self) -> Result<SharedSigner, Failure> {
        match &self.dir {
            Some(dir) => Ok(Arc::new(SigningKey::read(&dir.join(ca::name::ADMIN_KEY))?)),
            None => Ok(self.signer),
        }
    }

    /// The key and the documents at the current time.
    pub(crate) fn author(&self) -> Author<'_> {
        Author {
            signer: &*self.signer,
            present: &self.present,
            store: &self.store,
            now_ms: clock::now_millis(),
            change_id: rand::random(),
            source: self.source.as_deref(),
        }
    }

    /// Signs the next version of a document. `body`: JSON; `None` deletes it.
    pub(crate) fn sign(&self, name: DocumentName, body: Option<Vec<u8>>) -> Result<Document, Failure> {
        Ok(self.author().sign(name, body)?)
    }

    pub(crate) async fn route_change(
        &self,
        global: &Global,
        names: &[DocumentName],
        signed: &[Document],
    ) -> Result<Option<RouteChange>, Failure> {
        Ok(RouteChange::of_signed(&global.client(), &self.present, &self.store, names, signed).await?)
    }

    /// The homes that change if `signed` is published, together with the `Mesh` document that the mesh may still lack.
    pub(crate) fn changed_homes(&self, signed: &[Document]) -> Vec<HomeDocument> {
        let published: Vec<Document> = self.store.mesh_documents().chain(signed).cloned().collect();
        changed_homes(&self.present, &published)
    }

    /// Adds documents to the directory of the authority, for a caller that hands them to the agents itself.
    pub(crate) fn record(&self, signed: &[Document]) -> Result<(), Failure> {
        let after = merge_checked(&self.store, signed)?;
        self.dir.as_ref().map_or(Ok(()), |dir| Ok(ca::write_documents(dir, &after)?))
    }

    /// Publishes all documents of a command, or writes them to the file of `--out`.
    pub(crate) async fn publish(
        &self,
        global: &Global,
        out: &OutArguments,
        signed: &[Document],
    ) -> Result<Published, Failure> {
        let after = merge_checked(&self.store, signed)?;
        let published = out.publish(global, &self.present, &after, signed).await?;
        if let Some(dir) = &self.dir {
            ca::write_documents(dir, &after)?;
        }
        Ok(published)
    }
}

impl Published {
    /// Prints the result of a change. `done`: its row title if it is in effect, such as `applied`.
    pub(crate) fn report(
        &self,
        global: &Global,
        name: &str,
        done: &'static str,
        mut value: Value,
        mut rows: Vec<(&str, String)>,
    ) -> Result<(), Failure> {
        if let Self::File(file) = self {
            let file = file.display().to_string();
            value["file"] = json!(file);
            rows.iter_mut().filter(|(title, _)| *title == done).for_each(|(title, _)| *title = "signed");
            rows.push(("wrote", file.clone()));
            rows.push(("next", format!("`starling apply -f {file}` on any host puts it into effect")));
        }
        print_result(global.output, name, &value, &rows)
    }
}

/// The documents of the running mesh; `None` if no agent runs here.
pub(crate) async fn agent_documents(global: &Global) -> Result<Option<DocumentsReport>, Failure> {
    match global.client().signed_documents().await {
        Ok(report) => Ok(Some(report)),
        Err(ClientError::Unreachable { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Like [`agent_documents`], for a command that has to publish.
pub(crate) async fn required_agent_documents(global: &Global) -> Result<DocumentsReport, Failure> {
    let hint = "name an agent with --admin ssh://HOST, or write the signed documents to a file with --out FILE";
    let report = agent_documents(global).await?;
    report.ok_or_else(|| Failure::new(Exit::Unreachable, "no agent runs here to publish the documents", hint))
}

/// Text of a file, or of stdin if it is `-`.
pub(crate) fn read_text(file: &Path, limit: u64) -> Result<String, Failure> {
    let read = if file == Path::new("-") {
        text_file::read(std::io::stdin(), limit)
    } else {
        std::fs::File::open(file).and_then(|opened| text_file::read(opened, limit))
    };
    read.map_err(|error| Failure::new(Exit::Failed, format!("{}: {error}", file.display()), ""))
}

/// Publishes documents and waits until all members have them. Fails if one is not in effect afterwards. `store`
/// contains them and the `Mesh` document that they need.
pub(crate) async fn publish(global: &Global, store: &Store, signed: &[Document]) -> Result<(), Failure> {
    publish_removal(global, store, signed, false).await
}

/// Like [`publish`]. `force`: also if the `Mesh` document ends something that its signer did not see.
pub(crate) async fn publish_removal(
    global: &Global,
    store: &Store,
    signed: &[Document],
    force: bool,
) -> Result<(), Failure> {
    let present = store_of(&required_agent_documents(global).await?)?;
    let signed = &removal::with_replacements(&present, store, signed);
    removal::review(global, &present, store, signed, force).await?;
    warn_of_restored_default(&present, store, signed);

    let report = starling_apply::publish(&global.client(), present, store, signed).await?;
    warn_of_late_members(&report);
    Ok(())
}

/// Each change brings the newest `Mesh` document with it, also if the mesh has lost that with its stored data.
fn warn_of_restored_default(present: &Store, store: &Store, signed: &[Document]) {
    let default = |store: &Store| Some(store.mesh()?.spec.authorization.default);
    let is_asked_for = signed.iter().any(|document| document.name().kind == MESH_KIND);

    if let Some((now, restored)) = default(present).zip(default(store))
        && now != restored
        && !is_asked_for
    {
        let message =
            format!("the mesh had lost its default {restored:?}, and this command restores it in place of {now:?}");
        output::report(&Finding::warning(message).with_hint("`starling policy default` changes it"));
    }
}

fn warn_of_late_members(report: &DocumentsReport) {
    let late = [&report.behind[..], &report.unreachable[..]].concat();
    if !late.is_empty() {
        let message = format!("not yet known to {}", node_list(late));
        output::report(&Finding::warning(message).with_hint("they get it as soon as they reach another member"));
    }
}

/// Writes the recovery key to a file instead of showing it. For commands that do not set up a mesh, because their output
/// often ends up in the log of a pipeline.
fn save_recovery_key(key: &RecoveryKey, dir: &Path) {
    let file = dir.join("recovery.key");
    let text = Zeroizing::new(format!("{}\n", *key.to_text()));

    match atomic_file::replace(&file, text.as_bytes(), atomic_file::PRIVATE) {
        Ok(()) => eprintln!(
            "The recovery key of this mesh is in {}. Move that file to a safe place apart from the directory, which \
             it replaces if that is lost or stolen.",
            file.display()
        ),
        // The key exists nowhere else.
        Err(_) => show_recovery_key(Some(key)),
    }
}

/// Shows the recovery key of a mesh, once.
pub(crate) fn show_recovery_key(key: Option<&RecoveryKey>) {
    if let Some(key) = key {
        eprintln!(
            "Recovery key of this mesh. Write it down and keep it apart from the directory. It is shown only once, and \
             it replaces the directory if that is lost or stolen:\n\n  {}\n",
            *key.to_text()
        );
    }
}
