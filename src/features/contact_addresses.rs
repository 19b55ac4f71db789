//! Contact addresses of this server (XEP-0157), in its service discovery information.

use jabiru_feature_base::domain_keys;
use jabiru_router::extension::{Extension, ExtensionInfo, Modules};
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, FieldType, Form};
use jabiru_xmpp::namespaces::SERVER_INFO;
use serde::{Deserialize, Serialize};

use crate::config::Setting;
use crate::feature::Feature;

pub(crate) const FEATURE: Feature = Feature {
    domain_keys: domain_keys!("xep", crate::Config:
        contacts.abuse, contacts.admin, contacts.feedback, contacts.sales, contacts.security,
        contacts.status, contacts.support,
    ),
    publish: |settings| {
        settings.publish(|config| config.section::<crate::Config>().contacts.clone())
    },
    ..Feature::NONE
};

/// The section `[xep.contacts]`: contact URIs by purpose (XEP-0157).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ContactUris {
    /// URIs for reporting abusive users of this server.
    pub abuse: Vec<String>,
    /// URIs of the administrators.
    pub admin: Vec<String>,
    /// URIs for feedback.
    pub feedback: Vec<String>,
    /// URIs for questions about sales.
    pub sales: Vec<String>,
    /// URIs for reports of security problems.
    pub security: Vec<String>,
    /// URIs where the operators publish whether the service works.
    pub status: Vec<String>,
    /// URIs where users get help.
    pub support: Vec<String>,
}

impl Setting for ContactUris {}

/// Announces the contact addresses of this server.
#[derive(Debug)]
pub struct ContactAddresses;

impl Extension for ContactAddresses {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0157: Contact Addresses for XMPP Services",
            ..ExtensionInfo::default()
        }
    }

    fn disco_form_at(&self, modules: &Modules, domain: &str) -> Option<Element> {
        modules.settings::<ContactUris>(domain).form()
    }
}

impl ContactUris {
    /// The form with the addresses; `None` if there are none.
    fn form(&self) -> Option<Element> {
        let addresses = [
            ("abuse-addresses", &self.abuse),
            ("admin-addresses", &self.admin),
            ("feedback-addresses", &self.feedback),
            ("sales-addresses", &self.sales),
            ("security-addresses", &self.security),
            ("status-addresses", &self.status),
            ("support-addresses", &self.support),
        ];
        let mut published = addresses.into_iter().filter(|(_, uris)| !uris.is_empty()).peekable();
        published.peek()?;
        let field = |(purpose, uris): (&str, &Vec<String>)| {
            Field::new(purpose, FieldType::ListMulti).values(uris)
        };
        Some(Form::result().form_type(SERVER_INFO).fields(published.map(field)).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_configured_addresses_are_published() {
        assert_eq!(ContactUris::default().form(), None);
        let admin = vec!["mailto:a@b?subject=<x>".into(), "xmpp:a@b".into()];
        let contacts = ContactUris { admin, ..ContactUris::default() };
        let form = contacts.form().expect("an address is configured");
        assert_eq!(
            String::from_utf8_lossy(&form.to_bytes("")),
            "<x xmlns='jabber:x:data' type='result'><field var='FORM_TYPE' type='hidden'>\
             <value>http://jabber.org/network/serverinfo</value></field>\
             <field var='admin-addresses' type='list-multi'>\
             <value>mailto:a@b?subject=&lt;x&gt;</value><value>xmpp:a@b</value></field></x>"
        );
    }
}
