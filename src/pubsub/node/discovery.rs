//! Service discovery of one node: its metadata and the ids of its items (XEP-0060 §5.3 to §5.5).

use std::time::Duration;

use jabiru_util::unix_time::system_time;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, FieldType, Form};
use jabiru_xmpp::date;
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::namespaces::{CLIENT, DISCO_INFO, DISCO_ITEMS, PUBSUB};

use crate::affiliation::Affiliation;
use crate::node::{NodeContext, NodeResult};
use crate::options::NodeOptions;
use crate::pages::PageRequest;
use crate::xml;

const METADATA: &str = "http://jabber.org/protocol/pubsub#meta-data";

impl NodeContext<'_> {
    /// Answers the `<query/>` of a disco#info or disco#items request.
    pub(crate) fn discover(&self, query: &Element) -> NodeResult {
        let options = self.existing_node()?;
        let answer = Element::new("query", &query.ns).attr("node", self.node);
        let answer = match query.ns.as_str() {
            DISCO_INFO => self.info(answer, &options)?,
            _ => self.item_list(answer, &options, &PageRequest::within(query)?)?,
        };
        Ok(answer.to_bytes(CLIENT).into())
    }

    fn info(&self, query: Element, options: &NodeOptions) -> Result<Element, StanzaError> {
        // users see what they would ask to subscribe to, but not whose it is
        let access = self.check_read(options);
        if !options.needs_approval || self.affiliation()? == Affiliation::Outcast {
            access?;
        }
        let identity = Element::new("identity", DISCO_INFO);
        let identity = identity.attr("category", "pubsub").attr("type", "leaf");
        let identity = match options.title.is_empty() {
            true => identity,
            false => identity.attr("name", options.title.as_str()),
        };
        let choice = |var, value| Field::new(var, FieldType::ListSingle).value(value);
        let mut fields = vec![
            Field::text("pubsub#title", &options.title),
            Field::text("pubsub#description", &options.description),
            Field::text("pubsub#type", &options.payload_type),
            choice("pubsub#access_model", options.access_word()),
            choice("pubsub#publish_model", options.publish_model.word()),
            Field::text(
                "pubsub#max_items",
                options.stored_items_max(self.limits.items).to_string(),
            ),
            Field::text("pubsub#num_subscribers", self.subscriber_count()?.to_string()),
        ];
        if let Some(origin) = &options.origin {
            let created = system_time(Duration::from_micros(origin.created));
            fields.push(Field::text("pubsub#creation_date", date::utc(created)));
        }
        if access.is_ok() {
            let owners = self.store.owners(self.node)?;
            let owners = owners.iter().map(|owner| owner.as_str());
            fields.push(Field::new("pubsub#owner", FieldType::JidMulti).values(owners));
        }
        let form = Form::result().form_type(METADATA).fields(fields);
        let feature = Element::new("feature", DISCO_INFO).attr("var", PUBSUB);
        Ok(query.child(identity).child(feature).child(form.into()))
    }

    fn item_list(
        &self,
        query: Element,
        options: &NodeOptions,
        page: &PageRequest,
    ) -> Result<Element, StanzaError> {
        self.check_read(options)?;
        let (store, node, address) = (&self.store, self.node, self.store.address.as_str());
        let bytes = |id: &String| xml::escaped_bytes(id) + address.len() + 24;
        let (ids, set) = match self.rules.generated_items(store, node)? {
            None if self.reads_by_index(options, page) => {
                self.indexed_page(page, |_| true, |item| bytes(&item.id))?
            }
            generated => {
                let items = generated.map_or_else(|| store.items(node), Ok)?;
                let ids: Vec<String> = items.into_iter().map(|(id, _)| id).collect();
                page.select_items(ids, |id| id, bytes)?
            }
        };
        let item =
            |id: &String| Element::new("item", DISCO_ITEMS).attr("jid", address).attr("name", id);
        Ok(ids.iter().map(item).chain(set).fold(query, Element::child))
    }
}
