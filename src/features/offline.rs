//! Announces offline messages (XEP-0160). `session_manager/offline_rules` decides which messages
//! are stored, `session_manager/offline` stores them.

use jabiru_router::extension::{Extension, ExtensionInfo};

/// Announces that messages for offline accounts are stored.
#[derive(Debug)]
pub struct OfflineMessageFeature;

impl Extension for OfflineMessageFeature {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0160: Best Practices for Handling Offline Messages",
            // the feature is a plain name without a namespace (XEP-0160 §4)
            host_features: &["msgoffline"],
            ..ExtensionInfo::default()
        }
    }
}
