//! One call of a command: its arguments, its caller's interface, and its warnings.

use std::collections::BTreeSet;
use std::sync::Arc;

use jabiru_cluster::node::NodeState;
use jabiru_features::operator::ActionError;
use jabiru_features::operator::scope::Scope;
use jabiru_router::extension::Modules;
use jabiru_store::change::{ChangeError, DurableChange, Precondition};
use jabiru_store::copies::{absent_nodes, other_nodes};
use jabiru_store::nodes::readiness::wait_until_joined;
use jabiru_store::schema::TableSchema;
use jabiru_util::units::Span;
use parking_lot::Mutex;

use super::argument::{DAYS, Input};
use super::outcome::{Failure, Outcome};
use crate::Admin;
use crate::actions::purge::absence_warning;

/// How a command was called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interface {
    /// `jabiru ctl`, which keeps its released output where that differs from ejabberd's.
    JabiruCtl,
    /// The program under the name `ejabberdctl`.
    Ejabberdctl,
    /// `POST /api/COMMAND`.
    Http,
}

/// The values of arguments, by their declared names.
pub(crate) type Inputs = Vec<(&'static str, Input)>;

/// Where the object of a command is stored.
#[derive(Default)]
pub(super) struct Sought<'a> {
    /// Empty for tables of the cluster.
    pub(super) owner: &'a str,
    pub(super) tables: &'a [TableSchema],
    /// Changes that remove the object from any node that has it, if there are such.
    pub(super) removals: Vec<DurableChange>,
}

/// What the function of a command gets. Its methods panic for an argument that is not declared with
/// that type.
pub(crate) struct Call {
    pub(super) admin: Arc<Admin>,
    pub(super) interface: Interface,
    /// The version of ejabberd's API that the caller expects.
    pub(super) version: u8,
    /// The scopes of the caller's token. Without one, the caller may do everything.
    pub(crate) scopes: Option<BTreeSet<Scope>>,
    inputs: Inputs,
    warnings: Mutex<Vec<String>>,
}

impl Call {
    pub(crate) fn new(
        admin: &Arc<Admin>,
        interface: Interface,
        version: u8,
        inputs: Inputs,
    ) -> Self {
        Self {
            admin: Arc::clone(admin),
            interface,
            version,
            scopes: None,
            inputs,
            warnings: Mutex::default(),
        }
    }

    pub(super) fn modules(&self) -> &Modules {
        &self.admin.modules
    }

    pub(super) fn is_jabiru_ctl(&self) -> bool {
        self.interface == Interface::JabiruCtl
    }

    fn input(&self, name: &str) -> Option<&Input> {
        self.inputs.iter().find(|(own, _)| *own == name).map(|(_, input)| input)
    }

    /// A text that only some of the commands with this function have.
    pub(super) fn optional(&self, name: &str) -> Option<&str> {
        if let Input::Text(text) = self.input(name)? { Some(text) } else { None }
    }

    pub(super) fn text(&self, name: &str) -> &str {
        self.optional(name).expect("the text is declared")
    }

    pub(super) fn number(&self, name: &str) -> i64 {
        let Some(Input::Number(number)) = self.input(name) else {
            unreachable!("no number {name}")
        };
        *number
    }

    pub(super) fn list(&self, name: &str) -> &[String] {
        let Some(Input::List(list)) = self.input(name) else { unreachable!("no list {name}") };
        list
    }

    pub(super) fn options(&self, name: &str) -> &[(String, String)] {
        let Some(Input::Options(all)) = self.input(name) else { unreachable!("no options {name}") };
        all
    }

    pub(super) fn records(&self, name: &str) -> &[Vec<String>] {
        let Some(Input::Records(all)) = self.input(name) else { unreachable!("no records {name}") };
        all
    }

    /// Two arguments with `@` between them. The result may be no valid address.
    pub(super) fn address(&self, local: &str, domain: &str) -> String {
        format!("{}@{}", self.text(local), self.text(domain))
    }

    /// The address in `user` and `host`.
    pub(super) fn account(&self) -> String {
        self.address("user", "host")
    }

    /// An argument that must be a domain of this server's accounts.
    pub(super) fn served(&self, name: &str) -> Outcome<&str> {
        Some(self.text(name)).filter(|host| self.modules().serves(host)).ok_or_else(|| {
            let failure = Failure::invalid("Unknown virtual host");
            failure.printed("Error: error\nError: \"Unknown virtual host\"")
        })
    }

    /// The served domain in `host`, or `None` for the word `all`.
    pub(super) fn host_or_all(&self) -> Outcome<Option<&str>> {
        let is_all = self.text("host") == "all" && !self.modules().serves("all");
        if is_all { Ok(None) } else { self.served("host").map(Some) }
    }

    /// The address in `user`, `host` and `resource`.
    pub(super) fn session(&self) -> String {
        format!("{}/{}", self.account(), self.text("resource"))
    }

    /// Refuses a token that lacks `scope`.
    pub(super) fn require(&self, scope: Scope) -> Outcome<()> {
        if self.scopes.as_ref().is_none_or(|scopes| scopes.contains(&scope)) {
            return Ok(());
        }
        Err(ActionError::Forbidden(format!("the token needs the scope {}", scope.word())).into())
    }

    /// The argument [`DAYS`].
    pub(super) fn days(&self) -> Outcome<Span> {
        let days = self.number(DAYS.name);
        let invalid = |_| Failure::other(format!("'{days}' is not a number of days"));
        Ok(Span::seconds(u64::from(u32::try_from(days).map_err(invalid)?) * 86_400))
    }

    /// Runs a change for which ejabberd also reports success if its object does not exist. `change`
    /// then returns `None`. That is an error if a node that may have the object cannot be asked,
    /// unless the object can be removed unseen or that node has stopped in order.
    pub(super) async fn change_if_found<T, F>(
        &self,
        object: Sought<'_>,
        change: impl Fn() -> F,
    ) -> Outcome<Option<T>>
    where
        F: Future<Output = Outcome<Option<T>>>,
    {
        let durable = &self.modules().durable;
        let had_all = durable.has_all_changes();
        // with an empty disk, this node does not even know which nodes are away
        let cluster = &self.modules().cluster;
        let is_new = !durable.is_in_database()
            && cluster.members().iter().all(|member| member.state == NodeState::Joining)
            && absent_nodes(cluster).is_empty();
        // a replaced process may still serve while it is cut off, although no node's name is absent
        let must_remove = !object.removals.is_empty()
            && !durable.is_in_database()
            && !other_nodes(cluster).is_empty();
        let done = change().await?;
        if done.is_some() || !is_new && !must_remove && had_all && durable.has_all_changes() {
            return Ok(done);
        }
        if is_new {
            tokio::select! {
                biased;
                () = wait_until_joined(cluster) => {}
                () = cluster.readiness.wait_for_obstacle() => {
                    let text = "it was not found, but this node has not joined its cluster yet";
                    return Err(ActionError::Unable(text.into()).into());
                }
            }
        }
        let unasked = durable.ask_all_nodes(object.owner, object.tables).await;
        let done = change().await?;
        if done.is_some() || !must_remove && unasked.is_empty() {
            return Ok(done);
        }
        if object.removals.is_empty() {
            if let Some(name) = unasked.iter().find(|node| !node.has_stopped).map(|node| &node.name)
            {
                let text = format!(
                    "it was not found, but {name} is away or behind, and may have it: repeat the command \
                     when `jabiru status` says that all agree"
                );
                return Err(ActionError::Unable(text).into());
            }
            self.warn_of_absent_nodes();
            return Ok(None);
        }
        let mut has_appeared = false;
        for removal in object.removals {
            match durable.change([removal.with_precondition(Precondition::Absent)]).await {
                Ok(_) => {}
                Err(ChangeError::Exists) => has_appeared = true,
                Err(error) => return Err(ActionError::from(error).into()),
            }
        }
        if has_appeared { change().await } else { Ok(None) }
    }

    /// Tells the caller something beside the result, also if the command then fails.
    pub(super) fn warn(&self, warning: impl Into<String>) {
        let warning = warning.into();
        let mut warnings = self.warnings.lock();
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// For a command that deletes all of something: see [`absence_warning`].
    pub(super) fn warn_of_absent_nodes(&self) {
        if let Some(warning) = absence_warning(self.modules()) {
            self.warn(warning);
        }
    }

    pub(crate) fn warning(&self) -> Option<String> {
        Some(self.warnings.lock().join("; ")).filter(|all| !all.is_empty())
    }
}
