//! Creates a private group for an app in one action: a room whose members are subscribed and invited.

use jabiru_feature_base::operator::reach::Reach;
use jabiru_feature_base::operator::submission::refusal;
use jabiru_feature_base::operator::{ActionError, ActionResult, LIST_LIMIT_MAX, parse_account};
use jabiru_router::extension::Modules;
use jabiru_router::extension::reach::Way;
use jabiru_xmpp::jid::BareJid;

use crate::actions::RoomError;
use crate::membership::account_rooms::unregistered;
use crate::requests::{self, FormFields, NewGroup, RoomRequest};
use crate::settings::options::{ALLOW_SUBSCRIPTION, SUBSCRIBE_MEMBERS};

/// The default settings of a room that `create` makes. The caller can override them.
const SETTINGS: [(&str, &str); 4] = [
    ("muc#roomconfig_membersonly", "true"),
    ("muc#roomconfig_publicroom", "false"),
    ("muc#roomconfig_whois", "anyone"),
    ("muc#roomconfig_enablearchiving", "true"),
];

/// Checks the arguments, and asks the room's home node to create the group (`service::group_creation`).
pub(crate) async fn create(
    modules: &Modules,
    (room, mut fields): (&str, FormFields),
    owner: Option<BareJid>,
    members: &[String],
) -> ActionResult<()> {
    if members.len() > LIST_LIMIT_MAX {
        let message = format!("a request has at most {LIST_LIMIT_MAX} members");
        return Err(ActionError::argument("members", message));
    }
    let parse =
        |text: &String| parse_account(text).map_err(|it| ActionError::argument("members", it));
    let mut accounts = members.iter().map(parse).collect::<ActionResult<Vec<_>>>()?;
    accounts.retain(|account| Some(account) != owner.as_ref());
    if owner.iter().chain(&accounts).any(|one| modules.muc_domains.contains(one.domain())) {
        return Err(ActionError::argument("members", "a room cannot be in a group"));
    }
    for account in owner.iter().chain(&accounts) {
        Reach::current().check(account.as_str())?;
    }
    let needed = [ALLOW_SUBSCRIPTION, SUBSCRIBE_MEMBERS].map(|name| (name, "true"));
    for (name, value) in SETTINGS.into_iter().chain(needed) {
        match fields.iter().find(|(own, _)| own == name) {
            None => fields.push((name.to_owned(), value.to_owned())),
            Some((_, own)) if own != value && needed.contains(&(name, value)) => {
                return Err(ActionError::argument("members", format!("a group needs {name}")));
            }
            Some(_) => {}
        }
    }
    // the room checks that the accounts exist too, but by then it has already been created
    let names = Vec::from_iter(owner.iter().chain(&accounts).cloned());
    if let Some(name) = unregistered(modules, names).await?.first() {
        let field = if Some(name) == owner.as_ref() { "owner" } else { "members" };
        return Err(ActionError::argument(field, format!("there is no account {name}")));
    }
    check_willing(modules, owner.as_slice(), &accounts).await?;
    let request = RoomRequest::CreateGroup(NewGroup { owner, members: accounts, fields });
    let mut answer = requests::send(modules, room, request.clone()).await;
    if matches!(answer, Err(RoomError::Silent)) {
        // No answer came, so the group may be half created. A second request lets the next home node finish
        // it. `Exists` leaves the outcome unknown: the first attempt or another caller has made the group.
        answer = match requests::send(modules, room, request).await {
            Err(RoomError::Exists) => Err(RoomError::Silent),
            again => again,
        };
    }
    answer?;
    Ok(())
}

/// Checks that none of the `accounts` has blocked one of the `owners` of a new room. An owner cannot add an
/// account that blocks it to an existing room, so a new room must not subscribe that account either.
///
/// # Errors
/// [`ActionError::Refused`] with the account, or an error of the store.
pub async fn check_willing(
    modules: &Modules,
    owners: &[BareJid],
    accounts: &[BareJid],
) -> ActionResult<()> {
    let accounts = accounts.iter().filter(|one| !owners.is_empty() && modules.serves(one.domain()));
    modules.durable.load_all(accounts.clone().map(BareJid::as_str).collect::<Vec<_>>()).await;
    // skips accounts in domains that the caller does not administer: it must not learn whom they block
    for account in accounts.filter(|account| Reach::current().has(account.as_str())) {
        for owner in owners {
            let verdict = modules.may_reach(Way::Shown { account, sender: owner.as_jid() });
            if !verdict.allows().map_err(|error| refusal("the room", error))? {
                return Err(ActionError::Refused(format!("{account} blocks the owner {owner}")));
            }
        }
    }
    Ok(())
}
