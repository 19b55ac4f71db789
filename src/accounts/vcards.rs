//! The table of vCards (XEP-0054), which operators' commands and several features write.

use bytes::Bytes;
use jabiru_store::budget::Need;
use jabiru_store::table::OwnerTable;

/// The vCard of each account and chat room, as XML.
pub const VCARDS: OwnerTable<(), Bytes> =
    OwnerTable::of_accounts(6, "vCards").with_need(Need::Optional);
