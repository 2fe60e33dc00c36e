//! Signs changes of documents, and moves their trials through the states running, confirmed and undone.
//!
//! A *trial* is a change that ends by itself unless it is confirmed. The *ordinary* version of a document is the permanent
//! one, which applies without the trial.

use std::time::Duration;

use serde_json::Value;

use crate::checks::conflicts;
use crate::{
    Document, DocumentName, Draft, MESH_KIND, Ordinary, REVOCATION_KIND, Refusal, RefusalKind, Signer, Store, Trial,
    TrialDocument, TrialResult,
};

/// A signing key, with the documents and the time that new versions build on.
pub struct Author<'a> {
    /// The key of an administrator.
    pub signer: &'a dyn Signer,
    /// The documents of the mesh.
    pub present: &'a Store,
    /// Like `present`, plus the documents that the mesh may have lost. New versions follow these.
    pub store: &'a Store,
    /// The current time, in Unix milliseconds.
    pub now_ms: u64,
    /// A random number that identifies a change of the `Mesh` document.
    pub change_id: u32,
    /// The [source](Document::source) of new versions. `None` keeps the present one.
    pub source: Option<&'a str>,
}

/// Options that all changes of one command share.
#[derive(Debug, Clone, Default)]
pub struct ChangeOptions {
    /// `None`: the change is permanent.
    pub trial: Option<TrialTerms>,
    /// Replace a running trial, or apply content whose trial was not confirmed.
    pub force: bool,
}

/// The time and the hosts of new trials. Trials with the same terms are confirmed together.
#[derive(Debug, Clone)]
pub struct TrialTerms {
    hosts: Vec<String>,
    seconds: u64,
    until: u64,
}

impl TrialTerms {
    /// Rounds `time` up to whole seconds. Without `hosts`, the trial runs on all hosts.
    pub fn new(time: Duration, hosts: Vec<String>, now_ms: u64) -> Self {
        let seconds = time.as_secs() + u64::from(time.subsec_nanos() > 0);
        Self { hosts, seconds, until: now_ms + seconds * 1_000 }
    }
}

/// The result of [`Author::change`].
#[derive(Debug, PartialEq)]
pub enum ChangeOutcome {
    /// The documents to publish.
    Signed(Vec<Document>),
    /// The content is in effect already.
    Unchanged,
    /// This running trial must be confirmed or undone first.
    Blocked(Trial),
}

impl Author<'_> {
    /// Signs the next version of a document, regardless of its trial. `body`: JSON; `None` deletes the document.
    pub fn sign(&self, name: DocumentName, body: Option<Vec<u8>>) -> Result<Document, Refusal> {
        let mut draft = self.store.draft(self.signer.public_key(), name, body, self.signed_at());

        // A revocation belongs to no source, so that nothing prunes it.
        if self.source.is_some() && draft.body.is_some() && draft.name.kind != REVOCATION_KIND {
            draft.source = self.source.map(str::to_owned);
        }
        self.sign_draft(draft)
    }

    /// Signs a change of a document and the resulting change of its trial. `content`: `None` deletes the document.
    pub fn change(
        &self,
        name: &DocumentName,
        content: Option<Value>,
        options: &ChangeOptions,
    ) -> Result<ChangeOutcome, Refusal> {
        let force = options.force;
        let is_trial = options.trial.is_some();
        let before = self.present.ordinary(name);
        let last = self
            .present
            .trial_of(name)
            .filter(|last| last.trial.result != Some(TrialResult::Confirmed) && !last.trial.is_record());
        // Whether the new content is that of the last unconfirmed trial.
        let is_tried = last.as_ref().is_some_and(|last| last.trial.content == content);
        let running = last.as_ref().filter(|last| self.is_running(last));

        // A `Mesh` document that the mesh has lost is published again too, so its content must also match in `store`.
        let is_unchanged = before.value() == content
            && conflicts(self.present, name) == 0
            && (name.kind != MESH_KIND || self.store.ordinary(name).value() == content);
        if is_unchanged && running.is_none() {
            return Ok(ChangeOutcome::Unchanged);
        }

        let is_extension = is_trial && is_tried;
        if let Some(running) = running
            && !force
            && !is_extension
        {
            return Ok(ChangeOutcome::Blocked(running.trial.clone()));
        }

        if is_tried && !force && !is_trial {
            let message = format!("{name}: this content was tried and not confirmed");
            return Err(Refusal::new(
                RefusalKind::Denied,
                message,
                "change it, try it again with --for, or apply it with --force",
            ));
        }

        if let Some(terms) = &options.trial {
            return Ok(ChangeOutcome::Signed(vec![self.begin_trial(name, content, terms)?]));
        }

        let signed = match last {
            Some(last) if is_tried => self.confirm(last)?,
            Some(last) if self.is_running(&last) => {
                let mut signed = Vec::new();
                if !is_unchanged {
                    signed.push(self.sign_content(name, content)?);
                }
                signed.push(self.sign_undo(last)?);
                signed
            }
            _ => vec![self.sign_content(name, content)?],
        };
        Ok(ChangeOutcome::Signed(signed))
    }

    /// Signs a trial, which replaces any other of that document.
    pub fn begin_trial(
        &self,
        name: &DocumentName,
        content: Option<Value>,
        terms: &TrialTerms,
    ) -> Result<Document, Refusal> {
        if name.namespace.is_empty() && name.kind != MESH_KIND {
            let message = format!("{name} cannot be tried: its denials would end with the trial");
            return Err(Refusal::new(RefusalKind::Invalid, message, "omit --for"));
        }

        let trial = Trial {
            kind: name.kind.clone(),
            name: name.name.clone(),
            content,
            covers: self.present.ordinary(name).covered(),
            hosts: terms.hosts.clone(),
            until: terms.until,
            seconds: terms.seconds,
            result: None,
        };
        self.sign_trial(name, &trial)
    }

    /// Signs a [record](Trial::is_record) of the content that a new permanent version replaces, for [`Self::undo`].
    pub fn record_replaced(&self, version: &Document) -> Result<Document, Refusal> {
        let name = version.name();
        let record = Trial {
            kind: name.kind.clone(),
            name: name.name.clone(),
            content: self.present.ordinary(name).value(),
            covers: Ordinary::of(version).covered(),
            hosts: Vec::new(),
            until: self.now_ms,
            seconds: 0,
            result: Some(TrialResult::Confirmed),
        };
        self.sign_trial(name, &record)
    }

    /// Makes the content of a trial permanent.
    pub fn confirm(&self, last: TrialDocument) -> Result<Vec<Document>, Refusal> {
        self.swap_content(last, TrialResult::Confirmed)
    }

    /// Restores the version from before a trial, also after its confirmation. `force` discards later changes.
    pub fn undo(&self, last: TrialDocument, force: bool) -> Result<Vec<Document>, Refusal> {
        if last.trial.result != Some(TrialResult::Confirmed) {
            return Ok(vec![self.sign_undo(last)?]);
        }

        let now = self.present.ordinary(&last.tried).covered();
        if !force && now.content != last.trial.covers.content {
            let change = if last.trial.is_record() { "split" } else { "trial" };
            let message =
                format!("{} was changed again since its {change}: revision {} is in effect", last.tried, now.revision);
            return Err(Refusal::new(
                RefusalKind::Denied,
                message,
                format!("--force restores the version from before the {change}"),
            ));
        }

        self.swap_content(last, TrialResult::TakenBack)
    }

    /// Whether a trial has neither been ended nor expired.
    pub fn is_running(&self, last: &TrialDocument) -> bool {
        last.is_open(self.present) && self.now_ms < last.trial.until
    }

    /// Signs a permanent version. For the `Mesh` document, `content` is its `authorization`.
    pub fn sign_content(&self, name: &DocumentName, content: Option<Value>) -> Result<Document, Refusal> {
        let mesh = if name.kind == MESH_KIND { self.store.mesh() } else { None };
        let Some(mesh) = mesh else {
            let body = content.map(|content| serde_json::to_vec(&content)).transpose().map_err(Refusal::failed)?;
            return self.sign(name.clone(), body);
        };

        let mut spec = mesh.spec.clone();
        spec.authorization = serde_json::from_value(content.unwrap_or_default()).map_err(Refusal::failed)?;
        spec.record_changes(&mesh.spec, self.change_id);
        self.sign_draft(self.store.draft_mesh(&spec, self.signed_at()))
    }

    fn sign_trial(&self, tried: &DocumentName, trial: &Trial) -> Result<Document, Refusal> {
        self.sign(TrialDocument::name(tried), Some(serde_json::to_vec(trial).map_err(Refusal::failed)?))
    }

    fn sign_undo(&self, last: TrialDocument) -> Result<Document, Refusal> {
        self.sign_trial(&last.tried, &Trial { result: Some(TrialResult::TakenBack), ..last.trial })
    }

    /// Makes the content of a trial the next permanent version. The trial keeps the replaced content, for `undo`.
    fn swap_content(&self, last: TrialDocument, result: TrialResult) -> Result<Vec<Document>, Refusal> {
        let TrialDocument { tried, trial, document, .. } = last;
        let content = self.present.ordinary(&tried).value();
        let author = Author { source: self.source.or_else(|| document.source()), ..*self };
        let ordinary = author.sign_content(&tried, trial.content.clone())?;
        let covers = Ordinary::of(&ordinary).covered();
        let trial = self.sign_trial(&tried, &Trial { content, covers, result: Some(result), ..trial })?;
        Ok(vec![ordinary, trial])
    }

    fn sign_draft(&self, draft: Draft) -> Result<Document, Refusal> {
        Document::sign(draft, self.store.domain(), self.signer).map_err(Refusal::failed)
    }

    const fn signed_at(&self) -> i64 {
        (self.now_ms / 1_000).cast_signed()
    }
}
