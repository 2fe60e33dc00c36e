//! The mounts of a container, and which of them keep data when the container is replaced.

use serde::Deserialize;

/// An entry of `Mounts` in the inspection of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Mount {
    #[serde(rename = "Type")]
    kind: String,
    source: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

impl Mount {
    /// The path on the host, if it is a directory that the container may write to.
    pub(crate) fn writable_directory(&self) -> Option<&str> {
        (self.is_writable && !self.source.is_empty() && !is_single_file(&self.source)).then_some(&self.source)
    }

    /// Whether this is a volume, or a writable directory of the host.
    pub(crate) fn is_storage(&self) -> bool {
        match &*self.kind {
            "volume" => true,
            "bind" => self.writable_directory().is_some(),
            _ => false,
        }
    }
}

/// A mounted file is configuration or a socket, and not storage.
fn is_single_file(path: &str) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_dir())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_volumes_and_writable_directories_are_storage() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let file = directory.join("app.conf");
        std::fs::write(&file, "").unwrap();

        for (mount, is_storage) in [
            (json!({ "Type": "volume", "Name": "shop_data", "Source": directory, "RW": true }), true),
            (json!({ "Type": "volume", "Name": "cafe", "Source": directory, "RW": false }), true),
            (json!({ "Type": "volume", "Name": "of_a_plugin", "Source": "", "RW": true }), true),
            (json!({ "Type": "volume", "Name": "3f".repeat(32), "Source": directory, "RW": true }), true),
            (json!({ "Type": "bind", "Source": directory, "RW": true }), true),
            (json!({ "Type": "bind", "Source": directory, "RW": false }), false),
            (json!({ "Type": "bind", "Source": file, "RW": true }), false),
            (json!({ "Type": "tmpfs", "Source": "", "RW": true }), false),
            (json!({ "Type": "image", "Source": "tools:1", "RW": true }), false),
        ] {
            assert_eq!(Mount::deserialize(&mount).unwrap().is_storage(), is_storage, "{mount}");
        }
    }
}
