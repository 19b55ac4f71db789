// Builds and reads the stanzas of a chat.

const { xml } = XMPP;
const CARBONS = "urn:xmpp:carbons:2";
const MAM = "urn:xmpp:mam:2";
const RSM = "http://jabber.org/protocol/rsm";
const RETRACT = "urn:xmpp:message-retract:1";
const PAGE_MESSAGES = 50;

/**
 * @typedef {object} Message
 * @property {string} with The other person, or the group.
 * @property {string} sender An account; in a group also the group itself.
 * @property {string} id The id that the sender has chosen.
 * @property {string} body
 * @property {string} [archiveId]
 * @property {number} [time] In milliseconds. Live messages have none.
 * @property {boolean} [isDeleted]
 * @property {string} [retracts] This message deletes another: in a chat by its `id`, in a group by its `archiveId`.
 */

/** @param {string} [address] */
export const bare = (address = "") => address.split("/")[0];

/** @param {import("./api.js").Identity} me @param {string} address */
export const isGroup = (me, address) => address.endsWith(`@${me.rooms}`);

export const enableCarbons = () => xml("iq", { type: "set" }, xml("enable", { xmlns: CARBONS }));

/** A member writes to a group without entering it. @param {import("./api.js").Identity} me @param {Message} message */
export function write(me, { with: to, id, body }) {
  return xml("message", { to, id, type: isGroup(me, to) ? "groupchat" : "chat" }, xml("body", {}, body));
}

/**
 * Asks for the newest page of a conversation, or for the one before an archive id (XEP-0313).
 * @param {import("./api.js").Identity} me @param {string} address @param {string} before
 */
export function queryArchive(me, address, before) {
  const field = (/** @type {string} */ name, /** @type {string} */ value) => xml("field", { var: name }, xml("value", {}, value));
  const form = xml("x", { xmlns: "jabber:x:data", type: "submit" }, field("FORM_TYPE", MAM), field("with", address));
  const page = xml("set", { xmlns: RSM }, xml("max", {}, String(PAGE_MESSAGES)), xml("before", {}, before));
  const query = xml("query", { xmlns: MAM }, !isGroup(me, address) && form, page);
  return xml("iq", { type: "set", to: isGroup(me, address) ? address : undefined }, query);
}

/** The value of `before` for the next page, if there is one. @param {XmlElement} result */
export function earlierPage(result) {
  const end = result.getChild("fin", MAM);
  return end?.attrs.complete === "true" ? undefined : end?.getChild("set", RSM)?.getChildText("first") ?? undefined;
}

/** @param {XmlElement} stanza */
export const isFromArchive = (stanza) => stanza.getChild("result", MAM) !== undefined;

/**
 * Whether the account says that its chat with `address` has been cleared.
 * @param {import("./api.js").Identity} me @param {XmlElement} stanza @param {string} address
 */
export function clears(me, stanza, address) {
  const cleared = stanza.getChild("cleared", "urn:jabiru:conversations:0");
  return !!cleared && stanza.attrs.from === me.account && (cleared.attrs.jid ?? address) === address;
}

/**
 * Reads a message in any of its four forms: as it is, as a copy from another device, from an archive,
 * or as an event of a group. Any account can send such wrappers, so their sender is checked.
 * @param {import("./api.js").Identity} me @param {XmlElement} stanza @returns {Message | undefined}
 */
export function read(me, stanza) {
  const source = stanza.attrs.from ?? me.account;
  const isTrusted = source === me.account || (source === bare(source) && isGroup(me, source));
  const result = stanza.getChild("result", MAM);
  const wrapper = result ?? stanza.getChild("sent", CARBONS) ?? stanza.getChild("received", CARBONS);
  const event = stanza.getChild("event", "http://jabber.org/protocol/pubsub#event")?.getChild("items");
  const holder = wrapper?.getChild("forwarded") ?? event?.getChild("item");
  const inner = holder ? holder.getChild("message") : stanza;
  if (!inner || (holder && !isTrusted)) return undefined;

  const from = bare(inner.attrs.from);
  const inGroup = isGroup(me, from);
  if (inner.attrs.type !== (inGroup ? "groupchat" : "chat")) return undefined;
  // an account speaks for its chats, and a group for itself
  if (holder && source !== (inGroup ? from : me.account)) return undefined;
  const author = inner.getChild("x", "http://jabber.org/protocol/muc#user")?.getChild("item")?.attrs.jid;
  const assigned = inner.getChildren("stanza-id", "urn:xmpp:sid:0").find(({ attrs }) => attrs.by === (inGroup ? from : me.account));
  const archiveId = result?.attrs.id ?? assigned?.attrs.id;
  const stamp = (wrapper?.getChild("forwarded")?.getChild("delay") ?? inner.getChild("delay", "urn:xmpp:delay"))?.attrs.stamp;
  const message = {
    with: from === me.account ? bare(inner.attrs.to) : from,
    sender: inGroup ? bare(author ?? from) : from,
    id: inner.attrs.id ?? archiveId ?? crypto.randomUUID(),
    body: inner.getChildText("body") ?? "",
    archiveId,
    time: Date.parse(stamp ?? "") || undefined,
    isDeleted: inner.getChild("retracted", RETRACT) !== undefined,
    retracts: inner.getChild("retract", RETRACT)?.attrs.id,
  };
  return message.body || message.isDeleted || message.retracts ? message : undefined;
}
