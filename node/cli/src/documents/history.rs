//! `starling history`: the known versions of a document.

use serde::Serialize;
use starling_apply::store_of;
use starling_proto::{Finding, joined};

use crate::args::Global;
use crate::documents::name::{known_name, routes_of};
use crate::failure::{Exit, Failure};
use crate::output::{self, Listing, column, wide_column};

/// A version of a document. Nodes keep only the last version of each signer.
#[derive(Debug, Serialize)]
struct Version {
    revision: u64,
    state: &'static str,
    signed_at: jiff::Timestamp,
    signer: String,
    signer_name: String,
}

const HISTORY: Listing<Version> = Listing {
    columns: &[
        column("REVISION", |version| version.revision.to_string()),
        column("STATE", |version| version.state.to_owned()),
        column("SIGNED", |version| version.signed_at.to_string()),
        column("SIGNER", |version| version.signer_name.clone()),
        wide_column("KEY", |version| version.signer.clone()),
    ],
    name: |version| version.revision.to_string(),
    empty: "no version",
};

/// Lists the versions of a document, newest first. Without a `name`, `kind` names a service, whose only route is the
/// document.
pub(crate) async fn history(global: &Global, kind: &str, name: Option<&str>) -> Result<(), Failure> {
    let store = store_of(&global.client().signed_documents().await?)?;
    let name = match (name, &Vec::from_iter(routes_of(&store, kind))[..]) {
        (Some(name), _) => known_name(&store, kind, name),
        (None, [route]) => route.clone(),
        (None, routes) => {
            let found =
                if routes.is_empty() { "no route".to_owned() } else { format!("the routes {}", joined(routes)) };
            let message = format!("'{}' has {found}", kind.escape_default());
            return Err(Failure::new(Exit::Usage, message, "name the document: KIND NAME"));
        }
    };

    let in_effect = store.effective(&name).map(|found| found.document.hash());
    let mut versions: Vec<Version> = store
        .versions(&name)
        .map(|document| Version {
            revision: document.revision(),
            signer: document.signer().to_string(),
            signer_name: store.signer_name(document.signer()),
            signed_at: jiff::Timestamp::from_second(document.signed_at()).unwrap_or_default(),
            state: if Some(document.hash()) != in_effect {
                "replaced"
            } else if document.body().is_some() {
                "in effect"
            } else {
                "deleted"
            },
        })
        .collect();
    if versions.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling get KIND` lists all"));
    }
    versions.sort_by_key(|version| std::cmp::Reverse(version.revision));
    HISTORY.print(global.output, &versions)?;

    if versions[0].revision > versions.len() as u64 {
        let message =
            "nodes keep only the last revision of each signer; `starling events` lists the changes of the last hour";
        output::report(&Finding::note(message));
    }
    Ok(())
}
