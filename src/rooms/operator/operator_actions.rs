//! Declares the actions of operators on chat rooms.

use clap::Args;
use jabiru_feature_base::feature::Feature;
use jabiru_feature_base::operator::ad_hoc::{
    ACCOUNT, AdHocOutcome, AdHocRequest, AdHocResult, bad_payload,
};
use jabiru_feature_base::operator::catalog::Catalog;
use jabiru_feature_base::operator::command::Printed;
use jabiru_feature_base::operator::form::{FormField, FormFieldType};
use jabiru_feature_base::operator::reach::Reach;
use jabiru_feature_base::operator::scope::Scope;
use jabiru_feature_base::operator::text::counted_table;
use jabiru_feature_base::operator::{
    ActionError, ActionResult, Done, LIST_LIMIT_MAX, done, parse_account, parse_limit,
};
use jabiru_router::extension::Modules;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::actions::{self as rooms, REASON_BYTES_MAX, RoomAffiliation};
use crate::operator::operator_commands::{self, NewRoom, form_fields, optional_text};
use crate::requests::groups;
use crate::requests::{self, RoomRequest};
use crate::rows::tables;
use crate::service::MucService;
use crate::service::admin::RoomSummary;

/// Registers the operators' actions, the tables of rooms, and the rooms' part of an account's data download.
pub const FEATURE: Feature = Feature {
    tables: tables::ROOM_TABLES,
    declare,
    personal_data: Some(("rooms.json", |router, account| {
        Box::pin(operator_commands::personal_data(&router.modules, account))
    })),
    ..Feature::NONE
};

const ROOM: FormField = FormField::required("roomjid", FormFieldType::Jid, "The chat room");
const AFFILIATION: FormField = FormField::required(
    "affiliation",
    FormFieldType::Choice(&["owner", "admin", "member", "none", "outcast"]),
    "The new affiliation",
);

fn declare(catalog: &mut Catalog) {
    catalog.subject("rooms");
    catalog.command_group("room", "Show and change chat rooms.");
    catalog
        .action(list)
        .command("room list", "List chat rooms, including hidden ones.")
        .http("list_rooms", "GET /rooms", Scope::RoomsRead)
        .checks_domains()
        .summary("Lists chat rooms, including hidden ones.")
        .status(200, "a page of rooms");
    catalog
        .action(add)
        .command("room create", "Create a persistent chat room.")
        .http("add_room", "POST /rooms", Scope::RoomsWrite)
        .checks_domains()
        .summary("Creates a persistent chat room, or a private group with its members.")
        .status(201, "created; users can enter it")
        .status(409, "the room exists already, or cannot take all members");
    catalog
        .action(close)
        .command("room close", "Close a chat room, and delete its members and messages.")
        .http("remove_room", "DELETE /rooms/{room}", Scope::RoomsWrite)
        .summary("Closes a chat room. For 30 days, users who try to enter it are shown the reason.")
        .status(204, "closed; all occupants were removed")
        .missing("there is no such room");
    catalog
        .action(set_affiliation)
        .http("set_room_affiliation", "PUT /rooms/{room}/affiliations/{account}", Scope::RoomsWrite)
        .summary(
            "Changes the affiliation of an account with a chat room, for example to appoint a new \
             owner for an abandoned room.",
        )
        .status(204, "changed")
        .missing("there is no such room")
        .status(409, "the room would have no owner");
    operator_commands::declare(catalog);
    catalog
        .ad_hoc("set-room-affiliation", "Change Affiliation with Chat Room", |request| {
            Box::pin(affiliation_form(request))
        })
        .form(
            "Give another owner to a chat room, or change other affiliations",
            &[ROOM, ACCOUNT, AFFILIATION],
        );
}

/// Query parameters that select the chat rooms to list.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RoomListQuery {
    /// Only rooms of this domain.
    #[arg(long)]
    domain: Option<String>,
    /// The room at which the page starts. Use the value of `next` from the previous page.
    #[arg(skip)]
    from: Option<String>,
    /// Maximum number of rooms on the page. A page may have fewer rooms even if it is not the last
    /// page.
    #[arg(skip = Some(LIST_LIMIT_MAX))]
    #[schema(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// A page of chat rooms.
#[derive(Serialize, Deserialize, ToSchema)]
struct RoomList {
    rooms: Vec<RoomSummary>,
    /// First room of the next page; null on the last page.
    next: Option<String>,
    /// Nodes that did not answer. Temporary rooms on these nodes are missing from the list.
    /// Persistent rooms on these nodes may be listed with outdated data.
    silent: Vec<String>,
}

async fn list(service: &MucService, query: RoomListQuery) -> ActionResult<RoomList> {
    let (limit, from) = (parse_limit(query.limit)?, query.from.unwrap_or_default());
    let domain = Reach::current().one_domain(query.domain, true)?;
    let page = service.list_all_rooms(domain.as_deref(), &from, limit).await?;
    Ok(RoomList { rooms: page.rooms, next: page.next, silent: page.silent })
}

impl Printed for RoomList {
    fn text(&self) -> String {
        let word = |is_it, yes: &str, no: &str| if is_it { yes } else { no }.to_owned();
        let rows = self.rooms.iter().cloned().map(|one| {
            let kind = word(one.is_persistent, "persistent", "temporary");
            [one.room, one.occupants.to_string(), kind, word(one.is_public, "yes", "no"), one.name]
        });
        let table = counted_table(["ROOM", "OCCUPANTS", "KIND", "PUBLIC", "NAME"], rows, "room");
        match self.silent.is_empty() {
            true => table,
            false => format!("{table}\nthese nodes did not answer: {}", self.silent.join(", ")),
        }
    }

    fn is_success(&self) -> bool {
        self.silent.is_empty()
    }
}

async fn add(modules: &Modules, new: NewRoom) -> ActionResult {
    Reach::current().check(&new.room)?;
    let owner = new.owner.as_deref().map(parse_account).transpose();
    let owner = owner.map_err(|error| ActionError::argument("owner", error))?;
    let fields = form_fields(&new);
    if let Some(members) = &new.members {
        groups::create(modules, (&new.room, fields), owner, members).await?;
    } else if fields.is_empty() {
        rooms::create(modules, &new.room, owner.as_ref()).await?;
    } else {
        requests::send(modules, &new.room, RoomRequest::Create { owner, fields }).await?;
    }
    done(format!("{} created", new.room))
}

/// Query parameters for closing a chat room.
#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct CloseRoomQuery {
    /// The room, as room@domain.
    room: String,
    /// The reason for closing the room. It is shown to the occupants, and to users who try to enter
    /// later.
    #[arg(long)]
    #[schema(
        max_length = 1024,
        pattern = r"^[^\u0000-\u0008\u000b\u000c\u000e-\u001f\ufffe\uffff]*$"
    )]
    reason: Option<String>,
}

async fn close(modules: &Modules, CloseRoomQuery { room, reason }: CloseRoomQuery) -> ActionResult {
    let reason = optional_text("reason", reason)?;
    if reason.len() > REASON_BYTES_MAX {
        let message = format!("the reason may have at most {REASON_BYTES_MAX} bytes");
        return Err(ActionError::argument("reason", message));
    }
    rooms::close(modules, &room, &reason).await?;
    done(format!("{room} closed"))
}

/// New affiliation of an account.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewAffiliation {
    /// `room@domain`
    room: String,
    /// `user@domain`, here or on another server
    account: String,
    affiliation: RoomAffiliation,
}

async fn set_affiliation(modules: &Modules, new: NewAffiliation) -> ActionResult {
    let account = parse_account(&new.account)?;
    requests::set_affiliation(modules, &new.room, account, new.affiliation).await?;
    Ok(Done::default())
}

async fn affiliation_form(request: AdHocRequest<'_>) -> AdHocResult {
    let (room, account) = (request.value(ROOM.var), request.value(ACCOUNT.var));
    request.reaches(room)?;
    let word = request.value(AFFILIATION.var);
    let affiliation = RoomAffiliation::read(word).ok_or_else(bad_payload)?;
    let jid = parse_account(account).map_err(|_| bad_payload())?;
    let changed = match request.modules.is_administrator_of(&request.user.account, jid.domain()) {
        true => rooms::set_affiliation(request.modules, room, jid, affiliation).await,
        false => {
            requests::set_affiliation_of_outsider(request.modules, room, jid, affiliation).await
        }
    };
    changed.map_err(ActionError::from)?;
    Ok(AdHocOutcome::note(format!("{account} has the affiliation {word} with {room}")))
}
