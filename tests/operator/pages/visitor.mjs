// A visitor of "Chat in your product" without a browser: a guest that asks, and waits for the answer.
//
//   node visitor.mjs FOLDER_OF_PACKAGES PORT_OF_PAGE PORT_OF_WEBSOCKET
import { createRequire } from "node:module";

const [folder, , port] = process.argv.slice(2);
const WebSocket = createRequire(`${folder}/`)("ws");
const open = "<open xmlns='urn:ietf:params:xml:ns:xmpp-framing' to='localhost' version='1.0'/>";
/** What the visitor waits for, and what it sends then. */
const steps = [
  ["ANONYMOUS", "<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='ANONYMOUS'>=</auth>"],
  ["<success", open],
  ["xmpp-bind", "<iq xmlns='jabber:client' type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>"],
  ["<jid>", "<message xmlns='jabber:client' to='support@localhost' type='chat'><body>Where is my parcel?</body></message>"],
  ["We will look into: Where is my parcel?", "<close xmlns='urn:ietf:params:xml:ns:xmpp-framing'/>"],
];
const socket = new WebSocket(`ws://127.0.0.1:${port}/xmpp-websocket`, "xmpp");
socket.on("open", () => socket.send(open));
socket.on("message", (data) => {
  if (steps.length > 0 && String(data).includes(steps[0][0])) socket.send(steps.shift()[1]);
});
socket.on("close", () => process.exit(steps.length));
setTimeout(() => {
  throw new Error(`nothing with ${steps[0]?.[0]} has arrived`);
}, 40_000);
