//! The causes for which a peer refuses this node, as far as their remedies differ.

/// Why a peer refuses to let this node join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalCode {
    /// Another node has this node's name.
    NameTaken,
    /// Another node has this node's gossip key.
    KeyTaken,
    /// The mesh has as many members as it can admit.
    MemberLimit,
    /// This node's release is too old for the peer.
    Outdated,
    /// This node's certificate has expired.
    CertificateExpired,
    /// An administrator has revoked this node's key.
    Revoked,
    /// Any other cause, or a code of a later version.
    Other,
}

impl RefusalCode {
    /// Classifies a `mesh.v1.ControlError`.
    pub(crate) fn of_response(code: &str, detail: &str) -> Self {
        match code {
            "name-taken" => Self::NameTaken,
            "key-taken" => Self::KeyTaken,
            "member-limit" => Self::MemberLimit,
            "version" => Self::Outdated,
            _ => Self::of_text(detail),
        }
    }

    /// Classifies the refusal of a certificate or credential, which has only a text.
    pub(crate) fn of_text(text: &str) -> Self {
        if text.contains("Expired") {
            Self::CertificateExpired
        } else if text.contains("revoked") {
            Self::Revoked
        } else {
            Self::Other
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_gossip::Refusal;

    use super::*;

    fn received(refusal: &Refusal) -> RefusalCode {
        RefusalCode::of_response(refusal.code(), &refusal.to_string())
    }

    #[test]
    fn refusal_of_an_outdated_release_is_recognized() {
        assert_eq!(received(&Refusal::Outdated { version: "0.4.0".to_owned() }), RefusalCode::Outdated);
    }

    #[test]
    fn code_counts_more_than_the_text() {
        assert_eq!(RefusalCode::of_response("name-taken", "revoked-1 is in use"), RefusalCode::NameTaken);
        assert_eq!(RefusalCode::of_response("key-taken", ""), RefusalCode::KeyTaken);
        assert_eq!(RefusalCode::of_response("member-limit", ""), RefusalCode::MemberLimit);
    }

    #[test]
    fn refusal_without_a_code_of_its_own_is_classified_by_its_text() {
        assert_eq!(RefusalCode::of_text("refused by the peer: CertificateExpired"), RefusalCode::CertificateExpired);
        assert_eq!(received(&Refusal::Credential("its key is revoked".into())), RefusalCode::Revoked);
        assert_eq!(received(&Refusal::OtherKey), RefusalCode::Other);
        assert_eq!(RefusalCode::of_response("of-a-later-version", "no"), RefusalCode::Other);
    }
}
