//! How features take over the data of another server in `jabiru import`, and name what they leave
//! out of an element: attributes, children and options that this server has no place for.

use jabiru_router::extension::Modules;
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::DATA;
use serde::{Deserialize, Serialize};

/// Returns the rows for one element of a domain, or why it is left out.
pub type Importer =
    Box<dyn FnMut(&mut DomainImport<'_>, &Element) -> Result<Vec<DurableChange>, String> + Send>;

/// Creates the importer of a feature for one part of the data of a domain.
pub type NewImporter = fn(&DomainImport<'_>) -> Result<Importer, StoreError>;

/// The import of one part of the data that belongs to a domain and to no account.
#[derive(Debug)]
pub struct DomainImport<'a> {
    /// The parts of the server.
    pub modules: &'a Modules,
    /// Empty for data of a Jabiru cluster that belongs to no domain.
    pub domain: &'a str,
    /// The accounts that a dry run would have created.
    pub planned_accounts: &'a [String],
    /// What the report says about this part.
    pub remarks: Remarks,
}

impl DomainImport<'_> {
    /// Parses the address of an account that the data names. A name without an account must not
    /// stay in the data: a stranger could register it.
    ///
    /// # Errors
    /// The text for the report, if there is no such account.
    pub fn existing_account(&self, address: &str) -> Result<BareJid, String> {
        let missing = || format!("{address}: there is no such account");
        let jid = BareJid::parse(address).map_err(|_| missing())?;
        let accounts = &self.modules.accounts;
        let exists = self.modules.serves(jid.domain())
            && (accounts.auth_service(&jid).is_some()
                || self.planned_accounts.iter().any(|planned| planned == address)
                || accounts.exists(&jid).map_err(|error| error.to_string())?);
        if exists { Ok(jid) } else { Err(missing()) }
    }
}

/// A part of an element that was not imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRemark {
    /// The index of the element in its part.
    pub element: usize,
    /// The row in the table at the end of the report. It names no account.
    pub kind: String,
    /// What was left out, and why.
    pub why: String,
}

/// What the report says about one part of an import, besides the elements that were left out.
#[derive(Debug, Default)]
pub struct Remarks {
    /// The index of the element that is being converted.
    pub element: usize,
    /// The parts that were left out.
    pub all: Vec<ImportRemark>,
    /// Advice for the operator, which the report prints once.
    pub warnings: Vec<String>,
}

impl Remarks {
    /// Names a part that is left out.
    pub fn add(&mut self, kind: &str, why: impl Into<String>) {
        self.all.push(ImportRemark { element: self.element, kind: kind.into(), why: why.into() });
    }

    /// Adds advice for the operator.
    pub fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Names each attribute and child of `element` that is not in the lists of what the caller
    /// reads or knows not to matter.
    pub fn add_unread(&mut self, element: &Element, attributes: &[&str], children: &[&str]) {
        self.add_unread_attributes(element, attributes);
        for child in element.elements().filter(|child| !children.contains(&child.name.as_str())) {
            self.add_unsupported(&format!("<{}/> of <{}/>", child.name, element.name));
        }
    }

    /// As [`Self::add_unread`], for an element whose children are all read.
    pub fn add_unread_attributes(&mut self, element: &Element, attributes: &[&str]) {
        let is_known = |name: &str| attributes.contains(&name) || name.starts_with("xml");
        for (name, _) in element.attributes().filter(|(name, _)| !is_known(name)) {
            self.add_unsupported(&format!("attribute {name} of <{}/>", element.name));
        }
    }

    fn add_unsupported(&mut self, kind: &str) {
        self.add(kind, format!("{kind}: it is not supported"));
    }

    /// Names each field of `form` that `own_form` lacks, unless it is without a value or
    /// `has_no_effect` for its name and first value. `kind` says what the fields are.
    pub fn add_unknown_fields(
        &mut self,
        kind: &str,
        (form, own_form): (&Element, &Element),
        has_no_effect: impl Fn(&str, &str) -> bool,
    ) {
        for field in fields(form) {
            let name = field.attribute("var").unwrap_or_default();
            let value = field.find("value", DATA).map(Element::own_text).unwrap_or_default();
            let is_known = fields(own_form).any(|own| own.attribute("var") == Some(name));
            if !is_known && !value.is_empty() && !has_no_effect(name, &value) {
                self.add_unsupported(&format!("{kind} {name}"));
            }
        }
    }
}

/// The fields of a data form.
pub fn fields(form: &Element) -> impl Iterator<Item = &Element> {
    form.elements().filter(|child| child.is("field", DATA))
}
