//! The options `--source`, `--prune` and `--move-from`, with which files are the desired state of a set of documents.

use clap::Args;
use starling_apply::{check_source, prunable};
use starling_documents::{DocumentName, PublicKey, Refusal, Store, check_name};
use starling_manifest::Manifest;
use starling_proto::Finding;

use crate::output;

#[derive(Debug, Args)]
pub(crate) struct SourceArguments {
    /// Name of this set of files, such as that of its repository; it is signed into each document
    #[arg(long, value_name = "NAME", value_parser = source, requires = "file")]
    pub(crate) source: Option<String>,
    /// Delete the documents of this source that the files no longer have
    #[arg(long, requires = "source")]
    prune: bool,
    /// Take over the documents of these files that belong to this other source; repeatable
    #[arg(long, value_name = "SOURCE", value_parser = source, requires = "source")]
    move_from: Vec<String>,
}

fn source(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("it is empty".to_owned());
    }
    check_name(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

impl SourceArguments {
    /// A refusal for each document that belongs to another source.
    pub(crate) fn refusals(&self, present: &Store, manifests: &[Manifest]) -> Vec<Refusal> {
        let Some(source) = &self.source else { return Vec::new() };
        let check = |manifest: &Manifest| check_source(present, &manifest.document_name(), source, &self.move_from);
        manifests.iter().filter_map(|manifest| check(manifest).err()).collect()
    }

    pub(crate) fn warn_of_refusals(&self, present: &Store, manifests: &[Manifest]) {
        for Refusal { message, hint, .. } in self.refusals(present, manifests) {
            output::report(&Finding::warning(format!("`apply` would refuse this: {message}")).with_hint(hint));
        }
    }

    /// The documents to delete. `key`: the signer, if it is known.
    pub(crate) fn pruned(&self, present: &Store, manifests: &[Manifest], key: Option<PublicKey>) -> Vec<DocumentName> {
        if !self.prune {
            return Vec::new();
        }
        let Some(source) = self.source.as_deref() else { return Vec::new() };

        // Any editor can name any source, which must not block the pipeline of another namespace.
        let may_sign =
            |name: &DocumentName| key.zip(present.mesh()).is_none_or(|(key, mesh)| mesh.spec.may_sign(key, name));
        let (pruned, foreign): (Vec<_>, Vec<_>) = prunable(present, source, manifests).into_iter().partition(may_sign);
        for name in foreign {
            let message = format!("{name} of this source is not pruned, because this key may not sign it");
            output::report(&Finding::warning(message));
        }
        pruned
    }
}
