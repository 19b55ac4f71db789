//! The action that shows the presence of an account. Only the node of a session has its presence.

use std::collections::BTreeSet;
use std::sync::Arc;

use jabiru_accounts::guests::is_guest;
use jabiru_cluster::services::{Codec, Service};
use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::command::Printed;
use jabiru_features::operator::scope::Scope;
use jabiru_features::operator::text::counted_table;
use jabiru_features::operator::{ActionError, ActionResult, OfAccount, parse_account};
use jabiru_router::extension::Modules;
use jabiru_session_manager::session::{BoundSession, DISCONNECTED};
use jabiru_util::compact::{CompactCollect, CompactSort};
use jabiru_xml::element::Element;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::CLIENT;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Admin;
use crate::chat::{NO_ACCOUNT, load_account};

/// Asks a node for the presence of its sessions of an account.
const PRESENCE: Service<BareJid, Vec<SessionPresence>> =
    Service::new(175, "presence of an account", Codec::POSTCARD, Codec::JSON).repeatable();

pub(super) fn declare(catalog: &mut Catalog) {
    catalog
        .action(show)
        .command("user presence", "Show the presence of each available session of an account.")
        .http("show_presence", "GET /accounts/{account}/presence", Scope::PresenceRead)
        .status(200, "the presence")
        .missing(NO_ACCOUNT);
}

pub(super) fn serve(admin: &Arc<Admin>) {
    admin.cluster.serve_now(PRESENCE, admin, |admin, account| {
        let sessions = admin.sessions.local_sessions(&account);
        sessions.iter().filter_map(|session| SessionPresence::of(session)).collect()
    });
}

/// The presence of an available session.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
struct SessionPresence {
    /// The full JID.
    jid: String,
    /// `available`, `chat`, `away`, `xa` or `dnd`.
    show: String,
    /// What the user has written about it.
    status: Option<String>,
    priority: i8,
    /// Whether the client has a connection. If not, it can still resume the session.
    is_connected: bool,
}

impl SessionPresence {
    fn of(session: &BoundSession) -> Option<Self> {
        let row = session.row();
        let children = session.sent_presence().last.as_ref()?.elements().unwrap_or_default();
        let text = |name| children.iter().find(|one| one.is(name, CLIENT)).map(Element::own_text);
        let is_show = |show: &String| ["chat", "away", "xa", "dnd"].contains(&show.as_str());
        Some(Self {
            jid: session.jid.to_string(),
            show: text("show").filter(is_show).unwrap_or_else(|| "available".into()),
            status: text("status"),
            priority: row.priority?,
            is_connected: row.flags & DISCONNECTED == 0,
        })
    }
}

/// The presence of an account.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
struct AccountPresence {
    /// Whether the account has an available session.
    is_online: bool,
    /// The highest priority first.
    sessions: Vec<SessionPresence>,
    /// When the account's last session ended; null if unknown.
    #[schema(format = DateTime)]
    last: Option<String>,
}

impl Printed for AccountPresence {
    fn text(&self) -> String {
        let row = |one: &SessionPresence| {
            let status = one.status.clone().unwrap_or_default();
            [one.jid.clone(), one.show.clone(), one.priority.to_string(), status]
        };
        let rows = self.sessions.iter().map(row);
        counted_table(["JID", "SHOW", "PRIORITY", "STATUS"], rows, "available session")
    }
}

async fn show(
    modules: &Modules,
    OfAccount { account }: OfAccount,
) -> ActionResult<AccountPresence> {
    let account = match is_guest(&account) {
        true => parse_account(&account)?,
        false => load_account(modules, &account).await?,
    };
    let entries = modules.sessions.of(account.as_str());
    let nodes: BTreeSet<_> = entries.iter().map(|entry| entry.owner).collect_set();
    let calls: Vec<_> =
        nodes.into_iter().map(|node| modules.cluster.call(PRESENCE, node, &account)).collect();
    let mut sessions = Vec::new();
    for call in calls {
        sessions.extend(call.await.map_err(|error| ActionError::Unable(error.to_string()))?);
    }
    sessions.compact_sort_by(|a, b| (b.priority, &a.jid).cmp(&(a.priority, &b.jid)));
    // a session that is being resumed is on two nodes
    sessions.dedup_by(|a, b| a.jid == b.jid);
    let last = modules.last_activity.get(&account)?.map(|activity| utc(activity.when()));
    Ok(AccountPresence { is_online: !sessions.is_empty(), sessions, last })
}
