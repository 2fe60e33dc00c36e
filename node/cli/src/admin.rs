//! `starling admin`: the administrators who may sign documents and read other nodes.
//!
//! The `Mesh` document lists the administrators and their rights, and only the owner of the mesh may sign it. A document is
//! valid only while its signer has the right to sign it, so removing an administrator also affects that administrator's
//! documents.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use starling_admin::TokenReport;
use starling_apply::{merge_checked, present, store_of};
use starling_documents::{
    Administrator, Change, DefaultAction, Document, Intent, MeshSpec, PublicKey, REVOCATION_KIND, Role, Store,
};
use starling_identity::ca::{self, CaError, MeshChange};
use starling_manifest::services_of_allow;
use starling_policy::KIND;
use starling_proto::{joined, node_list};

use crate::args::{CaDirectory, Global, path};
use crate::documents::sign::{KnownArguments, OutArguments, Published, required_agent_documents, show_recovery_key};
use crate::failure::{Exit, Failure};
use crate::output::{Listing, column, print_result, wide_column};
use crate::removal;

/// Maximum number of kept versions that the removal of a stolen key names. The `Mesh` document has room for few changes, and
/// any one of them reveals a file that lacks the replacements.
const MAX_NAMED_KEPT_VERSIONS: usize = 16;

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create a key pair for an administrator: FILE (secret) and FILE.pub
    Key {
        /// Private key to write
        #[arg(value_parser = path())]
        file: PathBuf,
    },
    /// Grant the right to sign documents or to read remotely; existing rights are kept
    Add(AddArguments),
    /// List administrators
    List,
    /// Remove an administrator's rights; the owner signs the remaining documents again
    Remove(RemoveArguments),
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum RoleName {
    /// Signs the documents of some namespaces
    Editor,
    /// Signs join tokens and revocations
    Operator,
    /// Reads remotely
    Auditor,
}

#[derive(Debug, Args)]
pub(super) struct AddArguments {
    /// Name of the administrator
    name: String,
    /// Public key that `admin key` wrote
    #[arg(value_parser = path())]
    key: PathBuf,
    /// Role of the administrator
    #[arg(long)]
    role: RoleName,
    /// Namespace of an editor; repeatable
    #[arg(long = "namespace", value_name = "NS", required_if_eq("role", "editor"))]
    namespaces: Vec<String>,
    #[command(flatten)]
    owner: OwnerArguments,
}

#[derive(Debug, Args)]
pub(super) struct RemoveArguments {
    /// Name of the administrator
    name: String,
    /// Remove only the right to sign the documents of this namespace; repeatable
    #[arg(long = "namespace", value_name = "NS")]
    namespaces: Vec<String>,
    /// The key was stolen: its permissions end, and its denials and revocations stay
    #[arg(long)]
    stolen: bool,
    #[command(flatten)]
    owner: OwnerArguments,
}

/// The owner's key. Only it may sign the `Mesh` document.
#[derive(Debug, Args)]
pub(super) struct OwnerArguments {
    #[command(flatten)]
    pub(super) dir: CaDirectory,
    #[command(flatten)]
    pub(super) known: KnownArguments,
    #[command(flatten)]
    pub(super) out: OutArguments,
}

const LISTING: Listing<Administrator> = Listing {
    columns: &[
        column("NAME", |administrator| administrator.name.clone()),
        column("ROLE", |administrator| format!("{:?}", administrator.role).to_lowercase()),
        column("NAMESPACES", |administrator| administrator.namespaces.join(", ")),
        wide_column("KEY", |administrator| administrator.key.to_string()),
    ],
    name: |administrator| administrator.name.clone(),
    empty: "only the owner may sign",
};

pub(super) async fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Key { file } => key(global, &file),
        Verb::Add(arguments) => add(global, arguments).await,
        Verb::List => {
            let store = store_of(&global.client().signed_documents().await?)?;
            LISTING.print(global.output, &administrator_rows(&store))
        }
        Verb::Remove(arguments) => remove(global, &arguments).await,
    }
}

fn key(global: &Global, file: &Path) -> Result<(), Failure> {
    let key = ca::write_key_pair(file)?;
    let shown = file.display().to_string();
    let value = json!({ "file": shown, "public_key": key.to_string() });
    print_result(
        global.output,
        &shown,
        &value,
        &[("wrote", format!("{shown} (secret) and {shown}.pub")), ("key", key.to_string())],
    )
}

/// One row per administrator and role, with all its namespaces.
fn administrator_rows(store: &Store) -> Vec<Administrator> {
    let mut rows: Vec<Administrator> = Vec::new();
    for right in store.mesh().map_or_default(|mesh| &mesh.spec.administrators[..]) {
        match rows.iter_mut().find(|row| (&row.name, row.key, row.role) == (&right.name, right.key, right.role)) {
            Some(row) => row.namespaces.extend(right.namespaces.iter().cloned()),
            None => rows.push(right.clone()),
        }
    }
    rows
}

async fn add(global: &Global, arguments: AddArguments) -> Result<(), Failure> {
    let AddArguments { name, key, role, namespaces, owner } = arguments;
    let key = ca::read_public_key(&key)?;
    let role = match role {
        RoleName::Editor => Role::Editor,
        RoleName::Operator => Role::Operator,
        RoleName::Auditor => Role::Auditor,
    };
    if role != Role::Editor && !namespaces.is_empty() {
        let hint = "an operator admits and revokes hosts of all services, an auditor reads all: omit --namespace";
        return Err(Failure::new(Exit::Usage, "only the rights of an editor can be limited to a namespace", hint));
    }
    if let Some(wrong) =
        namespaces.iter().find(|namespace| format!("x.{namespace}").parse::<starling_proto::ServiceName>().is_err())
    {
        let hint = "one --namespace for each, such as shop: the second part of the service cart.shop";
        return Err(Failure::new(
            Exit::Usage,
            format!("no service can have the namespace '{}'", wrong.escape_default()),
            hint,
        ));
    }

    // One entry per namespace, so that each can be removed separately.
    let entry = |namespaces| Administrator { name: name.clone(), key, role, namespaces };
    let mut new: Vec<Administrator> = namespaces.iter().map(|namespace| entry(vec![namespace.clone()])).collect();
    if new.is_empty() {
        new.push(entry(Vec::new()));
    }

    let change = owner.change(global, |spec| {
        if spec.administrators.iter().any(|known| known.name == name && known.key != key) {
            return Err(CaError::Mesh(format!("'{name}' exists with another key; remove that one first")));
        }

        let is_granted = |wanted: &Administrator| {
            let same =
                spec.administrators.iter().filter(|known| (&known.name, known.role) == (&wanted.name, wanted.role));
            same.flat_map(|known| &known.namespaces).any(|known| wanted.namespaces.contains(known))
                || (wanted.namespaces.is_empty()
                    && spec.administrators.iter().any(|known| known.name == wanted.name && known.role == role))
        };
        let missing: Vec<_> = new.iter().filter(|wanted| !is_granted(wanted)).cloned().collect();
        spec.administrators.extend(missing);
        Ok(())
    });
    let change = change.await?;
    let published = owner.publish_change(global, &change).await?;

    let all = administrator_rows(&change.store).into_iter().filter(|row| row.name == name && row.role == role);
    let all: Vec<String> = all.flat_map(|row| row.namespaces).collect();
    let mut rows = vec![("added", name.clone())];
    if !all.is_empty() {
        rows.push(("signs for", all.join(", ")));
    }
    published.report(global, &name, "added", json!({ "added": name, "key": key.to_string(), "namespaces": all }), rows)
}

impl OwnerArguments {
    /// Signs the next version of the `Mesh` document.
    pub(super) async fn change(
        &self,
        global: &Global,
        change: impl FnOnce(&mut MeshSpec) -> Result<(), CaError>,
    ) -> Result<MeshChange, Failure> {
        let administrator = ca::Administrator::open(self.dir.path(global)?)?;
        let known = self.known.read(global, administrator.trust_domain()).await?;

        // The directory keeps the change, so nothing may be signed that cannot be published.
        if !self.out.is_given() {
            required_agent_documents(global).await?;
            removal::refuse_pending(global, &administrator, &known).await?;
        }
        Ok(ca::change_mesh(&administrator, known, change)?)
    }

    /// Publishes a new version of the `Mesh` document, or writes it to the file of `--out`.
    pub(super) async fn publish_change(&self, global: &Global, change: &MeshChange) -> Result<Published, Failure> {
        show_recovery_key(change.recovery_key.as_ref());

        let store = merge_checked(&change.store, &change.signed_again)?;
        let present = present(&store, self.known.read(global, store.domain()).await?);
        self.out.publish(global, &present, &store, &change.signed_again).await
    }
}

/// Documents of a removed key become invalid, so the owner signs those that should stay.
async fn remove(global: &Global, arguments: &RemoveArguments) -> Result<(), Failure> {
    let RemoveArguments { name, namespaces, stolen, owner } = arguments;
    if *stolen && !namespaces.is_empty() {
        let hint = "omit --namespace: a thief has all rights of the key";
        return Err(Failure::new(Exit::Usage, "a stolen key is removed as a whole", hint));
    }

    let administrator = ca::Administrator::open(owner.dir.path(global)?)?;
    let known = owner.known.read(global, administrator.trust_domain()).await?;
    let (store, recovery_key) = ca::open_store(&administrator, known.clone())?;
    crate::documents::sign::show_recovery_key(recovery_key.as_ref());

    let present = present(&store, known);
    let before = store.mesh().map_or_else(|| unreachable!("open_store makes one"), |mesh| &mesh.spec);
    // `before` also reflects the CA directory, and `in_mesh` only the running mesh. They differ if the directory has an
    // earlier removal that the mesh has refused.
    let in_mesh = present.mesh().map_or(before, |mesh| &mesh.spec);

    let rights: Vec<_> =
        [before, in_mesh].iter().flat_map(|spec| &spec.administrators).filter(|right| right.name == *name).collect();
    let keys: BTreeSet<_> = rights.iter().map(|right| right.key).collect();
    let is_selected = |right: &&Administrator| {
        namespaces.is_empty() || right.namespaces.iter().any(|namespace| namespaces.contains(namespace))
    };
    if !rights.iter().any(is_selected) {
        let what = if keys.is_empty() {
            format!("no administrator is called '{name}'")
        } else {
            format!("'{name}' has no such right")
        };
        return Err(Failure::new(Exit::NotFound, what, "`starling admin list` shows all"));
    }

    // Such earlier removals take effect together with this one, so the result names them too.
    let is_pending = |right: &&Administrator| before.administrators.iter().all(|known| known.key != right.key);
    let earlier = in_mesh.administrators.iter().filter(is_pending).map(|right| &right.name);
    let earlier: BTreeSet<&String> = earlier.filter(|other| *other != name).collect();

    let mut after = without_rights(before, arguments, &keys);
    let limited = super::routes::limited_by_signer(&present);

    // A key counts as stolen if this command says so, or if an earlier removal that the mesh lacks has said so.
    let is_stolen = |key: PublicKey| {
        let theft = Intent::StolenKey(key);
        (*stolen && keys.contains(&key)) || (theft.is_in(before) && !theft.is_in(in_mesh))
    };

    // The owner signs a document again if it stays. Of a stolen key, only documents that restrict access stay. Of any other
    // key, all stay except the `limited` routes, which would reach further with the owner's signature.
    let stays = |document: &Document| {
        if is_stolen(document.signer()) {
            restricts_access(&present, &after, document)
        } else {
            !limited.contains(document.name())
        }
    };

    let ending = present
        .effective_all()
        .map(|found| found.document)
        .filter(|document| !after.may_sign(document.signer(), document.name()));
    let (kept, ended): (Vec<_>, Vec<_>) = ending.partition(|document| stays(document));
    let signed = present.sign_again(&after, &administrator, stays).map_err(Failure::failed)?;

    // Record in the `Mesh` document that the limited routes end on purpose.
    let is_deliberate =
        |version: &&Document| !is_stolen(version.signer()) && !after.may_sign(version.signer(), version.name());
    let deliberate = limited.iter().filter_map(|name| Some(present.effective(name)?.document)).filter(is_deliberate);
    let intents: Vec<_> = deliberate.map(|version| Intent::Ends(version.hash()).to_change(rand::random())).collect();
    after.changes.extend(intents);

    // Also record some versions of a stolen key that are kept, so that a file without their replacements is detected.
    let replaced = signed.iter().filter_map(|replacement| Some(present.effective(replacement.name())?.document));
    let named = replaced.filter(|version| is_stolen(version.signer())).take(MAX_NAMED_KEPT_VERSIONS);
    after.changes.extend(named.map(|version| Intent::Keeps(version.hash()).to_change(rand::random())));

    let documents = store.documents().chain(&signed).cloned().collect();
    let mut change = ca::change_mesh(&administrator, documents, |spec| {
        *spec = after;
        Ok(())
    })?;
    change.signed_again = signed;
    let published = owner.publish_change(global, &change).await?;

    let names = |all: &[&Document]| all.iter().map(|document| document.name().to_string()).collect::<Vec<_>>();
    let kept = names(&kept);
    let ended = names(&ended);

    let mut rows = vec![("removed", name.clone())];
    if !namespaces.is_empty() {
        rows.push(("namespaces", namespaces.join(", ")));
    }
    if !earlier.is_empty() {
        rows.push((
            "also removed",
            format!("{}, by an earlier command that the mesh had not applied", joined(earlier)),
        ));
    }

    if kept.is_empty() && ended.is_empty() {
        rows.push(("documents", "none".to_owned()));
    }
    if !kept.is_empty() {
        let what = if *stolen { "; read them, a thief may have changed them" } else { "" };
        rows.push(("documents", format!("{}: signed again by the owner{what}", kept.join(", "))));
    }
    if !ended.is_empty() {
        rows.push((
            "ended",
            format!("{}: the last version of another administrator applies, if there is one", ended.join(", ")),
        ));
    }
    if namespaces.is_empty() && rights.iter().any(|right| right.role == Role::Operator) {
        rows.push((
            "tokens",
            "those that this key has signed admit no more hosts; replace any that are in use".to_owned(),
        ));
    }

    let all: Vec<_> = kept.iter().chain(&ended).collect();
    let mut value = json!({ "removed": name, "documents": all, "kept": !stolen, "signed_again": kept, "ended": ended });
    if *stolen {
        // The list is empty without an agent.
        let tokens = global.client().tokens().await.unwrap_or_default();
        let is_theirs = |token: &&TokenReport| keys.iter().any(|key| key.to_string() == token.signer);
        let hosts: Vec<String> =
            tokens.iter().filter(is_theirs).map(|token| format!("{} ({})", token.node, token.id)).collect();
        if !hosts.is_empty() {
            let what = "joined with tokens of this key; revoke those that you do not know: `starling revoke ID`";
            rows.push(("hosts", format!("{} {what}", node_list(&hosts))));
        }
        value["hosts"] = json!(hosts);
    }
    published.report(global, name, "removed", value, rows)
}

/// The `Mesh` document after a removal. `keys` are the keys of the removed administrator.
fn without_rights(before: &MeshSpec, arguments: &RemoveArguments, keys: &BTreeSet<PublicKey>) -> MeshSpec {
    let RemoveArguments { name, namespaces, stolen, .. } = arguments;
    let mut after = before.clone();

    if namespaces.is_empty() {
        // A stolen key may have several names.
        after.administrators.retain(|right| right.name != *name && !(*stolen && keys.contains(&right.key)));
        let gone = keys.iter().filter(|key| after.administrators.iter().all(|right| right.key != **key));
        after.changes.extend(gone.map(|key| Change::all_rights(*key, rand::random())));
    } else {
        for right in after.administrators.iter_mut().filter(|right| right.name == *name) {
            right.namespaces.retain(|namespace| !namespaces.contains(namespace));
        }
        after.administrators.retain(|right| right.role != Role::Editor || !right.namespaces.is_empty());
    }

    if *stolen {
        after.changes.extend(keys.iter().map(|key| Intent::StolenKey(*key).to_change(rand::random())));
    }
    after
}

/// Whether removing this document would allow more access. Such documents survive the theft of their key: revocations,
/// `Deny` policies, and a policy without which a service would be open. An earlier version of another administrator takes precedence.
fn restricts_access(store: &Store, after: &MeshSpec, document: &Document) -> bool {
    let name = document.name();
    let Some(body) = document.body() else { return false };
    if name.kind == REVOCATION_KIND {
        return true;
    }
    if name.kind != KIND || store.effective_after(name, after).is_some_and(|other| other.body().is_some()) {
        return false;
    }

    let Some(selected) = services_of_allow(body) else { return true };

    let policies = store.effective_of(KIND).map(|found| found.document.name());
    let others = policies.filter(|other| other.namespace == name.namespace && *other != name);
    let still_selected: Vec<String> =
        others.filter_map(|other| services_of_allow(store.effective_after(other, after)?.body()?)).flatten().collect();
    let is_closed = |service: &String| still_selected.iter().any(|other| other == service || other == "*");
    after.authorization.default != DefaultAction::Deny && !selected.iter().all(is_closed)
}
