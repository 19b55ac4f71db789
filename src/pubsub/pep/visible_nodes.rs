//! PEP nodes as clients see them. Besides the stored nodes, clients see two nodes with the
//! account's bookmarks: one in the format of newer clients, and one in the format of older clients.

use jabiru_store::engine::StoreError;
use jabiru_xmpp::namespaces::{BOOKMARKS, OLD_BOOKMARKS};

use crate::options::NodeOptions;
use crate::pep::bookmarks;
use crate::pep::store::PepStore;
use crate::store::Item;

impl PepStore<'_> {
    /// Returns the configuration of a node, or `None` if the node does not exist. The bookmark
    /// nodes always appear to exist, because clients read such a node before they add the first
    /// bookmark.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn visible_node(&self, node: &str) -> Result<Option<NodeOptions>, StoreError> {
        let stored = if node == OLD_BOOKMARKS { None } else { self.node(node)? };
        Ok(stored.or_else(|| bookmarks::default_options(node)))
    }

    /// Returns the PEP nodes that service discovery lists: all stored PEP nodes, plus the bookmark
    /// node of older clients (XEP-0048). That bookmark node is generated, and is added only if the
    /// account has bookmarks.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn visible_nodes(&self) -> Result<Vec<(String, NodeOptions)>, StoreError> {
        let mut nodes = self.nodes()?;
        nodes.retain(|(node, _)| node != OLD_BOOKMARKS);
        if !self.visible_items(OLD_BOOKMARKS)?.is_empty() {
            nodes.extend(
                bookmarks::default_options(OLD_BOOKMARKS)
                    .map(|options| (OLD_BOOKMARKS.into(), options)),
            );
        }
        Ok(nodes)
    }

    /// The items of a node as clients see them, the latest first. Bookmarks are converted to the
    /// format of the node.
    ///
    /// # Errors
    ///
    /// [`StoreError`].
    pub fn visible_items(&self, node: &str) -> Result<Vec<(String, Item)>, StoreError> {
        match node {
            BOOKMARKS => bookmarks::items(self),
            OLD_BOOKMARKS => bookmarks::old_items(self),
            _ => self.items(node),
        }
    }
}
