//! The output of `starling revoke --since`.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Value, json};
use starling_admin::TokenReport;
use starling_documents::Store;
use starling_proto::{NodeId, joined, node_list};

use super::ca_directory;
use super::steps::{self, Keys, Row};
use super::verdict::Verdict;
use crate::args::Global;
use crate::failure::Failure;

pub(super) struct Report {
    pub(super) value: Value,
    pub(super) rows: Vec<Row>,
    /// The reasons why the command has to be repeated.
    pub(super) problems: Vec<String>,
    /// Whether a stolen CA directory may still control the mesh.
    pub(super) needs_recovery: bool,
}

impl Report {
    pub(super) fn new(
        node: &str,
        since: Timestamp,
        verdict: &Verdict,
        token_uses: &[TokenReport],
        store: &Store,
    ) -> Self {
        let revoked = verdict.revoked();
        let ids: Vec<_> = verdict.stolen.keys().map(ToString::to_string).collect();
        let tokens = steps::ended_tokens(token_uses, &revoked);
        let mut report = Self {
            value: json!({ "revoked": node, "keys": ids, "since": since, "tokens": tokens }),
            rows: vec![("revoked", node.to_owned()), ("keys", ids.join(", ")), steps::tokens_row(&tokens)],
            problems: Vec::new(),
            needs_recovery: false,
        };

        let earlier = store.revocations();
        let same_token =
            same_token(token_uses, &verdict.stolen, since, |id| revoked.contains_key(&id) || earlier.has_key(id));
        report.add("admitted", &verdict.admitted, "it ends too, and must join again with a new token");
        report.add("unknown", &verdict.unknown, "its origin is unknown, and it stays; --include-unknown ends it");
        report.add(
            "same token",
            &same_token,
            "it has joined with that token since, and stays; revoke it if you do not know it",
        );
        let advice = "since, and stays; revoke it if you do not know it";
        report.add("root", &verdict.from_root, &format!("it has appeared with a certificate from the root {advice}"));
        report.add("joined", &verdict.from_token, &format!("it has joined at another enroller {advice}"));
        report.add("successors", &verdict.successors, "it has joined after the revocation, and stays");
        report.rows.extend(steps::link_rows(store, &revoked));

        let commands =
            if verdict.had_ca_directory { ca_directory::remaining_commands(verdict, store, since) } else { Vec::new() };
        report.rows.extend(commands.iter().map(|command| ("recovery", format!("`{command}`"))));
        report.needs_recovery = !commands.is_empty();
        report.value["recovery"] = json!(commands);
        report
    }

    /// Adds a field of the JSON output, and a row for each key.
    pub(super) fn add(&mut self, title: &'static str, keys: &Keys, meaning: &str) {
        self.value[title.replace(' ', "_")] = keys.iter().map(|(id, name)| json!({ "name": name, "id": id })).collect();

        let rows: BTreeSet<_> = keys.iter().map(|(id, name)| (title, format!("{name} ({id}): {meaning}"))).collect();
        self.rows.extend(rows);
    }

    /// Names the hosts that have not confirmed the revocations. Those that are up are a problem.
    pub(super) async fn add_unconfirmed(&mut self, global: &Global, store: &Store) -> Result<(), Failure> {
        let client = global.client();
        let revoked = store.revocations();
        let spread = client.documents_spread().await?;
        let members = client.members().await?;

        // A member that another one has replaced cannot return.
        let is_up = |name: &str| members.iter().any(|member| member.name == name && member.state.is_up());
        let listed = members.iter().map(|member| (member.id, member.name.clone()));
        let missing = client.missing_members().await?.into_iter().map(|member| (member.id, member.name));
        let absent = listed.chain(missing).filter(|(id, name)| !revoked.has_key(*id) && !is_up(name));

        let running = spread.behind;
        if !running.is_empty() {
            self.problems.push(format!("members that are up have not confirmed it: {}", node_list(&running)));
        }

        let all: BTreeSet<String> = absent.map(|(_, name)| name).chain(running).collect();
        if !all.is_empty() {
            let text = format!("{}: they may accept the revoked keys until they reach another member", joined(&all));
            self.rows.push(("unconfirmed", text));
        }
        self.value["unconfirmed"] = json!(all);
        Ok(())
    }
}

/// The other keys that have used a token of the stolen host since the theft.
fn same_token(uses: &[TokenReport], stolen: &Keys, since: Timestamp, is_revoked: impl Fn(NodeId) -> bool) -> Keys {
    let own = uses.iter().filter(|token_use| stolen.contains_key(&token_use.id));
    let tokens: BTreeSet<NodeId> = own.map(|token_use| token_use.token).collect();

    let is_later =
        |token_use: &&TokenReport| token_use.joined.is_none_or(|joined| joined.as_second() >= since.as_second());
    let others = uses.iter().filter(|token_use| tokens.contains(&token_use.token) && !is_revoked(token_use.id));
    others.filter(is_later).map(|token_use| (token_use.id, token_use.node.clone())).collect()
}
