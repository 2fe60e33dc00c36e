//! `starling history`: the known versions of a document.

use serde::Serialize;
use starling_apply::store_of;

use crate::args::Global;
use crate::documents::name::known_name;
use crate::failure::{Exit, Failure};
use crate::output::{Listing, column};

/// A version of a document. Each signer's last one is kept.
#[derive(Debug, Serialize)]
struct Version {
    revision: u64,
    state: &'static str,
    signed_at: jiff::Timestamp,
    signer: String,
}

const HISTORY: Listing<Version> = Listing {
    columns: &[
        column("REVISION", |one| one.revision.to_string()),
        column("STATE", |one| one.state.to_owned()),
        column("SIGNED", |one| one.signed_at.to_string()),
        column("SIGNER", |one| one.signer.clone()),
    ],
    name: |one| one.revision.to_string(),
    empty: "no version",
};

pub(crate) async fn history(global: &Global, kind: &str, name: &str) -> Result<(), Failure> {
    let store = store_of(&global.client().signed_documents().await?)?;
    let name = known_name(&store, kind, name);
    let in_effect = store.effective(&name).map(|found| found.document.hash());
    let mut versions: Vec<Version> = store
        .versions(&name)
        .map(|document| Version {
            revision: document.revision(),
            signer: document.signer().to_string(),
            signed_at: jiff::Timestamp::from_second(document.signed_at()).unwrap_or_default(),
            state: match document.body() {
                _ if Some(document.hash()) != in_effect => "replaced",
                Some(_) => "in effect",
                None => "deleted",
            },
        })
        .collect();
    if versions.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling get KIND` lists all"));
    }
    versions.sort_by_key(|version| std::cmp::Reverse(version.revision));
    HISTORY.print(global.output, &versions)
}
