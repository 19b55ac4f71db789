// The XMPP connection. It reconnects by itself, and sends each message until the server has confirmed it.
import { callAgain } from "./api.js";
import { enableCarbons, write } from "./stanzas.js";

/** A node that is silent for so long is given up. */
const SILENCE_MILLIS = 20_000;

/**
 * @typedef {import("./stanzas.js").Message} Message
 * @typedef {object} Listener
 * @property {(isOnline: boolean) => void} status
 * @property {() => void} newSession The session was not resumed, so messages may be missing.
 * @property {(stanza: XmlElement) => void} message
 * @property {(message: Message) => void} confirmed
 * @property {(error: unknown) => void} loginFailed The connection tries again.
 */

export class Connection {
  #me;
  #xmpp;
  #isOnline = false;
  /** Unconfirmed messages in their order, by id. @type {Map<string, { message: Message, isSent: boolean }>} */
  #outbox = new Map();

  /** @param {import("./api.js").Identity} me @param {Listener} listener */
  constructor(me, listener) {
    const [username, domain] = me.account.split("@");
    const xmpp = XMPP.client({
      service: me.websocket,
      domain,
      resource: "web",
      timeout: SILENCE_MILLIS,
      // each connection needs a valid token, also one that resumes
      async credentials(authenticate) {
        try {
          await authenticate({ username, password: (await callAgain("login_token")).token }, "PLAIN");
        } catch (error) {
          listener.loginFailed(error);
        }
      },
    });
    this.#me = me;
    this.#xmpp = xmpp;

    let loginTimer = 0;
    const setOnline = (/** @type {boolean} */ isOnline) => {
      clearTimeout(loginTimer);
      this.#isOnline = isOnline;
      this.#flush();
      listener.status(isOnline);
    };
    xmpp.on("connecting", () => (loginTimer = setTimeout(() => xmpp.disconnect(), SILENCE_MILLIS)));
    xmpp.on("disconnect", () => setOnline(false));
    xmpp.on("online", () => {
      xmpp.iqCaller.request(enableCarbons()).catch(console.warn);
      xmpp.send(XMPP.xml("presence")).catch(console.warn);
      setOnline(true);
      listener.newSession();
    });
    xmpp.on("stanza", (stanza) => {
      if (!stanza.is("message")) return;
      // a refused message needs no confirmation, and is not sent again
      if (stanza.attrs.type === "error") this.#outbox.delete(stanza.attrs.id ?? "");
      listener.message(stanza);
    });
    xmpp.on("error", console.warn);

    // Stream management (XEP-0198) resumes the session at any node, and repeats what either side has missed.
    const stream = Object.assign(xmpp.streamManagement, { timeout: SILENCE_MILLIS, requestAckInterval: SILENCE_MILLIS });
    stream.on("resumed", () => setOnline(true));
    stream.on("ack", ({ attrs: { id = "" } }) => {
      const waiting = this.#outbox.get(id);
      this.#outbox.delete(id);
      if (waiting) listener.confirmed(waiting.message);
    });
    // The session is lost. The next one sends the message again, and its id shows that it is the same.
    stream.on("fail", ({ attrs: { id = "" } }) => {
      const waiting = this.#outbox.get(id);
      if (waiting) waiting.isSent = false;
    });

    xmpp.start().catch(console.warn);
    // otherwise the session would wait to be resumed
    addEventListener("pagehide", () => xmpp.stop());
    addEventListener("pageshow", (event) => event.persisted && location.reload());
    addEventListener("beforeunload", (event) => this.#outbox.size > 0 && event.preventDefault());
  }

  /** @param {Message} message */
  send(message) {
    this.#outbox.set(message.id, { message, isSent: false });
    this.#flush();
  }

  /** Fails while there is no connection. @param {XmlElement} iq */
  async request(iq) {
    if (!this.#isOnline) throw new Error("There is no connection.");
    return this.#xmpp.iqCaller.request(iq);
  }

  #flush() {
    for (const waiting of this.#outbox.values()) {
      if (!this.#isOnline || waiting.isSent) continue;
      waiting.isSent = true;
      this.#xmpp.send(write(this.#me, waiting.message)).catch(() => (waiting.isSent = false));
    }
  }
}
