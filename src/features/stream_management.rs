//! Announces stream management (XEP-0198). `c2s/stream/stream_management` implements
//! acknowledgements, `c2s/resumption` implements resumption.

use jabiru_router::extension::{Extension, ExtensionInfo};

/// Announces stream management in the stream features.
#[derive(Debug)]
pub struct StreamManagement;

impl Extension for StreamManagement {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0198: Stream Management",
            stream_feature: "<sm xmlns='urn:xmpp:sm:3'/>",
            ..ExtensionInfo::default()
        }
    }
}
