// Clients by @xmpp/client over WebSocket, as in a browser, driven by lines on
// standard input:
//
//     connect NAME JID PASSWORD URL
//     stock NAME JID PASSWORD URL     the same, with the timeouts of the library
//     say NAME TO TEXT
//     break NAME URL          loses its connection without a word, and comes back there
//     return NAME URL         comes back there when it has lost its connection
//     watch NAME              reports each message that the server acknowledges
//     close NAME
//     meta URL                where the host of this says that its WebSocket is
//
// Every line of the output is something that happened to a client:
//     NAME online JID | NAME heard FROM TEXT | NAME resumed | NAME offline
//     NAME loses JID | NAME returns | NAME error TEXT | meta URL
//     NAME watches | NAME acknowledged TEXT

import { pbkdf2Sync } from "node:crypto";
import { setDefaultResultOrder } from "node:dns";
import { once } from "node:events";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { pathToFileURL } from "node:url";

// where `scripts/test --setup` has put it
const packages = createRequire(`${process.argv[2]}/`);
// nodes of tests listen on IPv4 alone
setDefaultResultOrder("ipv4first");
// the library waits for another thread in each iteration, which on a busy machine outlasts the time for a login
packages("sasl-scram-sha-1/lib/bitops").Hi = (password, salt, count) => pbkdf2Sync(password, salt, count, 20, "sha1");
const { client, xml } = await import(pathToFileURL(packages.resolve("@xmpp/client")));

const clients = {};
const say = (...words) => console.log(words.join(" "));

const commands = {
  connect(name, jid, password, service) {
    // by default, a busy server has 2 s to answer
    commands.stock(name, jid, password, service, 60_000);
    clients[name].reconnect.delay = 10;
  },
  stock(name, jid, password, service, timeout) {
    const [username, domain, resource] = jid.split(/[@/]/);
    const xmpp = client({ service, domain, resource, username, password });
    clients[name] = xmpp;
    if (timeout) xmpp.timeout = timeout;
    xmpp.on("online", async (address) => {
      await xmpp.send(xml("presence"));
      say(name, "online", address);
    });
    xmpp.on("stanza", (stanza) => {
      const body = stanza.is("message") && stanza.getChildText("body");
      if (body) say(name, "heard", stanza.attrs.from, body);
      if (stanza.attrs.type === "unavailable") say(name, "loses", stanza.attrs.from);
    });
    xmpp.on("error", (error) => say(name, "error", error));
    xmpp.on("offline", () => say(name, "offline"));
    xmpp.streamManagement.on("resumed", () => say(name, "resumed"));
    xmpp.start().catch(() => {});
  },
  async say(name, to, ...text) {
    // the library passes on messages while it still verifies the login, but does not count what is sent then
    if (clients[name].status !== "online") await once(clients[name].streamManagement, "resumed");
    clients[name].send(xml("message", { type: "chat", to }, xml("body", {}, text.join(" "))));
  },
  break(name, service) {
    clients[name].options.service = service;
    clients[name].socket.socket.close();
  },
  return(name, service) {
    clients[name].options.service = service;
    say(name, "returns");
  },
  watch(name) {
    clients[name].streamManagement.removeAllListeners("ack").on("ack", (stanza) => {
      if (stanza.is("message")) say(name, "acknowledged", stanza.getChildText("body"));
    });
    say(name, "watches");
  },
  close(name) {
    clients[name].stop();
  },
  async meta(url) {
    const answer = await fetch(new URL("/.well-known/host-meta.json", url));
    const { links } = await answer.json();
    say("meta", links.find((link) => link.rel.endsWith(":websocket")).href);
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...words] = line.split(" ");
  commands[command](...words);
}
process.exit();
