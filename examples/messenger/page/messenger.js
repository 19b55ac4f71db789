// The messenger of a person who is signed in: the list of conversations, and the one that is open.
import { Refusal, call, callAgain } from "./api.js";
import { Connection } from "./connection.js";
import { bare, clears, earlierPage, isFromArchive, isGroup, queryArchive, read } from "./stanzas.js";
import { Timeline } from "./timeline.js";
import { avatar, bubble, byId, element, listRow, nameOf } from "./view.js";

const RETRY_MILLIS = 2000;
const timeline = new Timeline();
const searchField = /** @type {HTMLInputElement} */ (byId("words"));
/** @type {import("./api.js").Identity} */
let me;
/** @type {Connection} */
let connection;
/** @type {import("./view.js").Conversation[]} */
let conversations = [];
/** The open conversation, the archive id before which it has further messages, and the last one that was marked as read. */
let open = { address: "", earlier: /** @type {string | undefined} */ (undefined), read: "" };

/** @param {unknown} error */
export function report(error) {
  if (error instanceof Refusal && error.status === 401) return location.reload();
  byId("problem").textContent = error instanceof Error ? error.message : String(error);
  byId("problem").showPopover();
}

/** Returns a function that starts `work`. Calls while it runs cause one more run. @param {() => Promise<void>} work */
function coalesced(work) {
  let queue = Promise.resolve();
  let isQueued = false;
  return () => {
    if (isQueued) return;
    isQueued = true;
    queue = queue.then(() => ((isQueued = false), work())).catch(report);
  };
}

/** @param {string} address */
const find = (address) => conversations.find((one) => one.with === address);
/** @param {string} address */
const titleOf = (address) => find(address)?.name || (isGroup(me, address) ? "Group" : nameOf(address));

/** The server counts unread messages, so all devices show the same numbers. */
const refreshList = coalesced(async () => {
  ({ conversations } = await callAgain("conversations"));
  const rows = conversations.map(({ with: address, message, unread, muted }) => {
    const author = message?.outgoing ? "You: " : message?.sender && isGroup(me, address) ? `${nameOf(message.sender)}: ` : "";
    const text = message ? author + (message.body ?? "") : "No messages yet";
    return listRow({ address, title: titleOf(address), text, time: message?.time, unread, muted, isOpen: address === open.address });
  });
  byId("conversations").replaceChildren(...rows);
  const unread = conversations.reduce((sum, one) => sum + (one.muted ? 0 : one.unread), 0);
  document.title = unread ? `(${unread}) Messenger` : "Messenger";
  showHeader();
});

const search = coalesced(async () => {
  const words = searchField.value.trim();
  /** @type {{ hits: { with: string, time: string, body: string }[] }} */
  const { hits } = words ? await callAgain("search", { words }) : { hits: [] };
  const rows = hits.map((hit) => listRow({ address: hit.with, title: titleOf(hit.with), text: hit.body, time: hit.time }));
  byId("hits").replaceChildren(...(rows.length ? rows : [element("li", "hint", "No message has these words.")]));
  byId("hits").hidden = !words;
  byId("conversations").hidden = !!words;
});

const markRead = coalesced(async () => {
  const newest = timeline.of(open.address).findLast((entry) => entry.sender !== me.account && !entry.isDeleted)?.archiveId;
  if (document.hidden || !newest || newest === open.read) return;
  open.read = newest;
  await callAgain("mark_read", { with: open.address, archive_id: newest });
  refreshList();
});

/** Asks for a page of the open conversation. Its messages arrive like all others. */
async function loadPage(before = "") {
  const asked = open;
  while (asked === open && open.address) {
    try {
      const earlier = earlierPage(await connection.request(queryArchive(me, asked.address, before)));
      if (before || !asked.earlier) asked.earlier = earlier;
      showMessages();
      return markRead();
    } catch (error) {
      // only an error of type "wait" goes away, like a timeout and a lost connection
      if (error instanceof Error && "type" in error && error.type !== "wait") return report(error);
      await new Promise((resolve) => setTimeout(resolve, RETRY_MILLIS));
    }
  }
}

/** The archive has the id of an own message, and its text as the filter has left it. */
const loadNewest = coalesced(loadPage);

function showHeader() {
  byId("title").replaceChildren(avatar(titleOf(open.address)), element("h2", "title", titleOf(open.address)));
  byId("mute").textContent = find(open.address)?.muted ? "Unmute" : "Mute";
  byId("clear").hidden = isGroup(me, open.address);
}

function showMessages() {
  const inGroup = isGroup(me, open.address);
  const bubbles = timeline.of(open.address).map((entry, at, all) => {
    const hasName = inGroup && entry.sender !== all[at - 1]?.sender;
    const remove = () => callAgain("delete_message", { with: entry.with, archive_id: entry.archiveId }).catch(report);
    return bubble(entry, { isOwn: entry.sender === me.account, hasName, remove });
  });
  byId("messages").replaceChildren(...bubbles);
  byId("earlier").hidden = !open.earlier;
}

/** Shows the conversation that the URL names, as the archive has it. That leaves no gap after a lost session. */
function openConversation() {
  open = { address: decodeURIComponent(location.hash.slice(1)), earlier: undefined, read: "" };
  document.body.classList.toggle("in-conversation", !!open.address);
  timeline.forget();
  showHeader();
  showMessages();
  refreshList();
  loadPage();
}

/** @param {XmlElement} stanza */
function receive(stanza) {
  if (clears(me, stanza, open.address)) return openConversation();
  const message = read(me, stanza);
  if (stanza.attrs.type === "error") {
    const refusal = stanza.getChild("error")?.getChildText("text") ?? "The server has refused it.";
    timeline.update({ with: bare(stanza.attrs.from), sender: me.account, id: stanza.attrs.id ?? "" }, { refusal });
  } else if (message?.with === open.address) {
    if (message.retracts) timeline.retract(message, isGroup(me, message.with));
    else timeline.add(message);
  }
  if (isFromArchive(stanza)) return;
  showMessages();
  markRead();
  // also after an invitation to a group, and when another device has read, muted or cleared a conversation
  refreshList();
}

/** @param {SubmitEvent} event */
function send(event) {
  event.preventDefault();
  const field = /** @type {HTMLInputElement} */ (byId("draft"));
  // XML cannot carry these characters
  const body = field.value.replace(/[\p{Cc}\p{Cs}\uFFFE\uFFFF]/gu, " ").trim();
  if (!body) return;
  const message = { with: open.address, sender: me.account, id: crypto.randomUUID(), body };
  timeline.add({ ...message, isPending: true });
  connection.send(message);
  field.value = "";
  showMessages();
  byId("history").scrollTop = 0;
}

/** @param {SubmitEvent} event */
async function begin(event) {
  event.preventDefault();
  const form = /** @type {HTMLFormElement} */ (event.target);
  const made = await call(form.dataset.action ?? "", Object.fromEntries(new FormData(form)));
  form.reset();
  byId("new").hidePopover();
  location.hash = encodeURIComponent(made.with);
}

async function clear() {
  if (!confirm(`Delete your copy of all messages with ${titleOf(open.address)}?`)) return;
  await callAgain("clear", { with: open.address });
  location.hash = "";
}

/** @param {import("./api.js").Identity} identity */
export function start(identity) {
  me = identity;
  connection = new Connection(me, {
    status: (isOnline) => (byId("connecting").hidden = isOnline),
    newSession: openConversation,
    message: receive,
    confirmed(message) {
      timeline.update(message, { isPending: false });
      showMessages();
      refreshList();
      if (!isGroup(me, message.with)) loadNewest();
    },
    loginFailed: (error) => error instanceof Refusal && error.status === 401 && report(error),
  });
  byId("me").replaceChildren(avatar(nameOf(me.account)), element("h1", "title", nameOf(me.account)));
  byId("compose").onsubmit = send;
  byId("new").onsubmit = (event) => begin(event).catch(report);
  byId("clear").onclick = () => clear().catch(report);
  byId("mute").onclick = () => callAgain("mute", { with: open.address, muted: !find(open.address)?.muted }).then(refreshList, report);
  byId("earlier").onclick = () => loadPage(open.earlier);
  searchField.oninput = search;
  addEventListener("hashchange", openConversation);
  document.addEventListener("visibilitychange", markRead);
  openConversation();
}
