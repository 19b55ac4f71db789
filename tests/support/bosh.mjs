// Clients by Strophe.js over BOSH, as in a browser, driven by lines on standard input:
//
//     connect NAME JID PASSWORD URL
//     say NAME TO TEXT
//     move NAME URL           makes its next requests there
//     close NAME
//
// Every line of the output is something that happened to a client:
//     NAME online JID | NAME heard FROM TEXT | NAME offline | NAME error TEXT

import { setDefaultResultOrder } from "node:dns";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

// where `scripts/test --setup` has put it
const packages = createRequire(`${process.argv[2]}/`);
// nodes of tests listen on IPv4 alone
setDefaultResultOrder("ipv4first");
// what browsers have
globalThis.XMLHttpRequest = packages("xhr2");
const { Strophe, $msg, $pres } = packages("strophe.js");
Object.defineProperty(XMLHttpRequest.prototype, "responseXML", {
  get() {
    const text = this.responseText;
    return text ? new DOMParser().parseFromString(text, "text/xml") : null;
  },
  set() {},
});

const clients = {};
const say = (...words) => console.log(words.join(" "));

const commands = {
  connect(name, jid, password, url) {
    const connection = new Strophe.Connection(url);
    clients[name] = connection;
    connection.addHandler((message) => {
      const body = message.getElementsByTagName("body")[0];
      if (body) say(name, "heard", message.getAttribute("from"), body.textContent);
      return true;
    }, null, "message");
    connection.connect(jid, password, (status, condition) => {
      if (status === Strophe.Status.CONNECTED) {
        connection.send($pres());
        say(name, "online", connection.jid);
      } else if (status === Strophe.Status.DISCONNECTED) {
        say(name, "offline");
      } else if (status === Strophe.Status.CONNFAIL || status === Strophe.Status.AUTHFAIL) {
        say(name, "error", condition);
      }
    });
  },
  say(name, to, ...text) {
    clients[name].send($msg({ to, type: "chat" }).c("body").t(text.join(" ")));
  },
  move(name, url) {
    clients[name].service = url;
  },
  close(name) {
    clients[name].disconnect("done");
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...words] = line.split(" ");
  commands[command](...words);
}
process.exit();
