//! The files of a link in the data directory. They outlive the link, so that applying it again forgets no revocation.

use std::path::{Path, PathBuf};
use std::{fs, io};

use prost::Message;
use starling_documents::Hash;
use starling_proto::mesh::v1;
use starling_proto::{Offer, Offers, atomic_file};

const DOCUMENTS: &str = "documents";
const OFFERS: &str = "offers";

/// All methods block. A failure is only logged, because the other mesh sends everything again.
#[derive(Debug, Clone)]
pub(crate) struct Files(PathBuf);

impl Files {
    pub(crate) fn new(data_dir: &Path, fingerprint: Hash) -> Self {
        Self(data_dir.join("links").join(fingerprint.to_string()))
    }

    pub(crate) fn read_documents(&self) -> String {
        String::from_utf8_lossy(&self.read(DOCUMENTS)).into_owned()
    }

    pub(crate) fn write_documents(&self, text: &str) {
        self.write(DOCUMENTS, text.as_bytes());
    }

    pub(crate) fn read_offers(&self) -> Offers {
        let stored = v1::LinkOffers::decode(&*self.read(OFFERS)).unwrap_or_default();
        stored.offers.into_iter().filter_map(|offer| Offer::read(offer).ok()?).collect()
    }

    pub(crate) fn write_offers(&self, offers: &Offers) {
        let offers = offers.iter().map(|(service, offer)| offer.to_message(service)).collect();
        self.write(OFFERS, &v1::LinkOffers { offers }.encode_to_vec());
    }

    fn read(&self, extension: &str) -> Vec<u8> {
        let path = self.0.with_extension(extension);
        fs::read(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "a file of a link cannot be read");
            }
            Vec::new()
        })
    }

    fn write(&self, extension: &str, contents: &[u8]) {
        let path = self.0.with_extension(extension);
        let created = fs::create_dir_all(atomic_file::directory_of(&path));
        if let Err(error) = created.and_then(|()| atomic_file::replace(&path, contents, atomic_file::PRIVATE)) {
            tracing::warn!(path = %path.display(), %error, "a file of a link cannot be written");
        }
    }
}
