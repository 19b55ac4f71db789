//! Service Outage Status (XEP-0455): announces the URLs of a status file, in which the operators
//! report outages. Clients remember the URLs, and read the file when they cannot connect.

use jabiru_router::extension::{Extension, ExtensionInfo};
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, FieldType, Form};

/// `[xep] outage_status_urls`: URLs of a file that tells clients about outages.
pub type OutageStatusUrls = Vec<String>;

/// `FORM_TYPE` of the service discovery form that lists the URLs of the status file.
const FORM_TYPE: &str = "urn:xmpp:sos:0";

/// The extension that announces the URLs of the status file.
#[derive(Debug)]
pub struct OutageStatus {
    /// URLs of the status file. Empty if none is configured.
    pub urls: Vec<String>,
}

impl Extension for OutageStatus {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0455: Service Outage Status",
            ..ExtensionInfo::default()
        }
    }

    fn disco_form(&self) -> Option<Element> {
        if self.urls.is_empty() {
            return None;
        }
        let addresses = Field::new("external-status-addresses", FieldType::ListMulti);
        Some(Form::result().form_type(FORM_TYPE).field(addresses.values(&self.urls)).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_configured_addresses_are_announced() {
        assert_eq!(OutageStatus { urls: Vec::new() }.disco_form(), None);
        let urls = vec!["https://status.example/xmpp.json?a&b".into()];
        let form = OutageStatus { urls }.disco_form().expect("an address is configured");
        assert_eq!(
            String::from_utf8_lossy(&form.to_bytes("")),
            "<x xmlns='jabber:x:data' type='result'><field var='FORM_TYPE' type='hidden'>\
             <value>urn:xmpp:sos:0</value></field>\
             <field var='external-status-addresses' type='list-multi'>\
             <value>https://status.example/xmpp.json?a&amp;b</value></field></x>"
        );
    }
}
