"""Clients and components by slixmpp, driven by lines on standard input.

    connect NAME JID PASSWORD PORT starttls|direct MECHANISM|-
    say NAME TO TEXT
    close NAME
    roster NAME | subscribe NAME JID            asks; whoever is asked allows it, and asks back
    register NAME JID PASSWORD PORT             makes the account, then connects
    password NAME NEW | cancel NAME             by XEP-0077
    command NAME NODE VAR=VALUE...              by XEP-0050 and XEP-0133
    component NAME DOMAIN[/INSTANCE] SECRET PORT    says every message back, and lets everybody see it
    presence NAME TO                            directed
    ping NAME TO                                by XEP-0199
    manage NAME JID PASSWORD PORT               connects, with stream management (XEP-0198)
    break NAME PORT                             loses its connection, and goes on by another
    return NAME PORT                            connects there whenever it has lost its connection
    watch NAME                                  reports each message that the server acknowledges
    avatar NAME BYTES                           publishes a picture (XEP-0084)
    picture NAME JID ID                         fetches one
    open NAME NODE TEXT                         publishes to a node that must be open, and makes it so
    read NAME JID NODE                          reads what is published there
    archive NAME forward|back [ROOM]            reads its archive, or a room's (XEP-0313), three
                                                messages a page
    search NAME forward|back WORD               searches its archive (XEP-0431)
    enter NAME ROOM NICK                        by XEP-0045, as most of what follows
    shout NAME ROOM TEXT | subject NAME ROOM TEXT | kick NAME ROOM NICK
    persist NAME ROOM                           by the form of the room
    invite NAME ROOM JID | nick NAME ROOM NICK
    put NAME FILE TEXT | get NAME URL           by XEP-0363 and Python's own HTTP

Every line of the output is something that happened to a client:
    NAME online JID | NAME heard FROM TEXT | NAME error FROM CONDITION
    NAME stream-error CONDITION | NAME refused CONDITION | NAME mechanism M
    NAME offline | NAME registered | NAME did WHAT | NAME failed CONDITION
    NAME command STATUS NOTE | NAME sees JID | NAME loses JID
    NAME managed | NAME resumed, after both of which more follows
    NAME watches | NAME acknowledged TEXT
    NAME avatar FROM ID | NAME picture BYTES ID | NAME read TEXT
    NAME has JID SUBSCRIPTION, for each contact, then NAME has all
    NAME archived FROM TEXT, for each message, then NAME archived all
    NAME found TEXTS, in alphabetical order
    NAME entered ROOM with NICKS about SUBJECT | NAME room FROM TEXT | NAME about TEXT
    NAME invited ROOM | NAME misses ROOM/NICK, who has left
    NAME put URL | NAME got TYPE TEXT
"""

import asyncio
import logging
import ssl
import sys
import urllib.request
from xml.etree import ElementTree

import slixmpp
from slixmpp.xmlstream.handler import Callback
from slixmpp.xmlstream.matcher import StanzaPath

UPLOAD = "urn:xmpp:http:upload:0"

clients = {}


def say(*words):
    print(*words, flush=True)


class Client(slixmpp.ClientXMPP):
    def __init__(self, name, jid, password, mechanism, ca):
        chosen = None if mechanism == "-" else mechanism
        super().__init__(jid, password, sasl_mech=chosen)
        self.name = name
        self.ca_certs = ca
        self.ssl_context = ssl.create_default_context(cafile=ca)
        self.auto_reconnect = False
        common = ("xep_0030", "xep_0077", "xep_0050", "xep_0004", "xep_0199", "xep_0045", "xep_0313")
        for plugin in common:
            self.register_plugin(plugin)
        self.add_event_handler("groupchat_message", self.heard_room)
        self.add_event_handler("groupchat_presence", self.sees_room)
        self.add_event_handler("groupchat_subject", self.heard_subject)
        self.add_event_handler("groupchat_invite", lambda m: say(name, "invited", m["from"]))
        self.plugin["xep_0077"].create_account = False
        self.add_event_handler("session_start", self.start)
        self.add_event_handler("message", self.heard)
        self.add_event_handler("message_error", self.bounced)
        self.add_event_handler("failed_auth", self.refused)
        self.add_event_handler("stream_error", self.stream_error)
        self.add_event_handler("disconnected", lambda why: say(name, "offline"))
        self.add_event_handler("presence_available", self.sees)
        self.add_event_handler("presence_unavailable", self.loses)

    async def start(self, _):
        self.send_presence()
        say(self.name, "mechanism", self.plugin["feature_mechanisms"].mech.name)
        say(self.name, "online", self.boundjid.full)

    def heard(self, message):
        if message["type"] in ("chat", "normal"):
            say(self.name, "heard", message["from"], message["body"])

    def heard_room(self, message):
        say(self.name, "room", message["from"], message["body"])

    def heard_subject(self, message):
        say(self.name, "about", message["subject"] or "")

    def sees_room(self, presence):
        if presence["type"] == "unavailable":
            say(self.name, "misses", presence["from"])

    async def enter(self, room, nick):
        try:
            entering = self.plugin["xep_0045"].join_muc_wait(slixmpp.JID(room), nick, timeout=30)
            _, subject, occupants, _ = await entering
        except slixmpp.exceptions.PresenceError as error:
            return say(self.name, "failed", error.presence["error"]["condition"])
        nicks = sorted(presence["from"].resource for presence in occupants)
        say(self.name, "entered", room, "with", *nicks, "about", subject["subject"] or "")

    async def persist(self, room):
        form = await self.plugin["xep_0045"].get_room_config(room)
        form["type"] = "submit"
        form.set_values({"muc#roomconfig_persistentroom": True, "muc#roomconfig_roomname": "Hall"})
        await self.plugin["xep_0045"].set_room_config(room, form)

    def sees(self, presence):
        if presence["from"].bare != self.boundjid.bare:
            say(self.name, "sees", presence["from"])

    def loses(self, presence):
        if presence["from"].bare != self.boundjid.bare:
            say(self.name, "loses", presence["from"])

    async def tell_roster(self):
        await self.get_roster()
        for jid in sorted(self.client_roster):
            say(self.name, "has", jid, self.client_roster[jid]["subscription"])
        say(self.name, "has all")

    async def tell_archive(self, way, room=None):
        room = room and slixmpp.JID(room)
        pages = self.plugin["xep_0313"].iterate(jid=room, reverse=way == "back", rsm={"max": 3})
        async for message in pages:
            said = message["mam_result"]["forwarded"]["stanza"]
            say(self.name, "archived", said["from"], said["body"])
        say(self.name, "archived all")

    async def search(self, way: str, word: str) -> None:
        iq = self.make_iq_set()
        iq["mam"].set_custom_field("{urn:xmpp:fulltext:0}fulltext", word)
        found: list[str] = []

        def collect(message: slixmpp.Message) -> None:
            found.append(message["mam_result"]["forwarded"]["stanza"]["body"])

        self.register_handler(Callback("search", StanzaPath("message/mam_result"), collect))
        pages = self.plugin["xep_0059"].iterate(
            iq, "mam", amount=2, reverse=way == "back", recv_interface="mam_fin"
        )
        async for _ in pages:
            pass
        self.remove_handler("search")
        say(self.name, "found", ", ".join(sorted(found)))

    async def put(self, name, text):
        info = await self.plugin["xep_0030"].get_info(jid=self.boundjid.host)
        assert ("store", "file") in [one[:2] for one in info["disco_info"]["identities"]]
        assert UPLOAD in info["disco_info"]["features"]
        size, kind = str(len(text.encode())), "text/plain"
        iq = self.make_iq_get(ito=self.boundjid.host)
        asked = {"filename": name, "size": size, "content-type": kind}
        iq.append(ElementTree.Element(f"{{{UPLOAD}}}request", asked))
        slot = (await iq.send()).xml[0]
        put, get = (slot.find(f"{{{UPLOAD}}}{way}").get("url") for way in ("put", "get"))
        headers = {"Content-Type": kind}
        request = urllib.request.Request(put, text.encode(), headers, method="PUT")
        answer = await asyncio.to_thread(self.ask, request)
        assert answer.status == 201, answer.status
        say(self.name, "put", get)

    async def get(self, url):
        answer = await asyncio.to_thread(self.ask, url)
        say(self.name, "got", answer.headers["Content-Type"], answer.read().decode())

    def ask(self, request):
        return urllib.request.urlopen(request, context=self.ssl_context)

    def bounced(self, message):
        say(self.name, "error", message["from"], message["error"]["condition"])

    def refused(self, failure):
        say(self.name, "refused", failure["condition"])

    def stream_error(self, error):
        say(self.name, "stream-error", error["condition"])


class Managed(Client):
    def __init__(self, *words):
        super().__init__(*words)
        self.register_plugin("xep_0198")
        self.add_event_handler("sm_enabled", lambda _: say(self.name, "managed"))
        self.add_event_handler("session_resumed", lambda _: say(self.name, "resumed"))

    async def break_off(self, port):
        gone = self.wait_until("disconnected")
        self.transport.abort()
        await gone
        self.connect("127.0.0.1", int(port))

    def return_to(self, port):
        self.add_event_handler("disconnected", lambda _: self.connect("127.0.0.1", int(port)))

    def watch(self) -> None:
        def acknowledged(stanza: slixmpp.xmlstream.StanzaBase) -> None:
            if isinstance(stanza, slixmpp.Message):
                say(self.name, "acknowledged", stanza["body"])

        if not self.event_handled("stanza_acked"):
            self.add_event_handler("stanza_acked", acknowledged)
        say(self.name, "watches")


class Publishing(Managed):
    """With the mechanism `publishing`: wants to know of the avatars of others, and
    comes back."""

    def __init__(self, *words):
        super().__init__(*words)
        for plugin in ("xep_0060", "xep_0163", "xep_0084", "xep_0115"):
            self.register_plugin(plugin)
        self.add_event_handler("avatar_metadata_publish", self.avatar)

    async def start(self, event):
        await self.plugin["xep_0115"].update_caps(broadcast=False)
        await super().start(event)

    def avatar(self, message):
        item = message["pubsub_event"]["items"]["item"]
        say(self.name, "avatar", message["from"], item["id"])

    async def show(self, size):
        picture = bytes(number % 251 for number in range(size))
        name = self.plugin["xep_0084"].generate_id(picture)
        await self.plugin["xep_0084"].publish_avatar(picture)
        info = {"id": name, "type": "image/png", "bytes": size}
        await self.plugin["xep_0084"].publish_avatar_metadata(info)

    async def picture(self, jid, name):
        answer = await self.plugin["xep_0084"].retrieve_avatar(jid, name)
        picture = answer["pubsub"]["items"]["item"]["avatar_data"]["value"]
        say(self.name, "picture", len(picture), self.plugin["xep_0084"].generate_id(picture))

    async def open(self, node, text):
        """As clients do for OMEMO: what is kept otherwise is configured."""
        me, pubsub = self.boundjid.bare, self.plugin["xep_0060"]
        options = self.plugin["xep_0004"].make_form(ftype="submit")
        kind = "http://jabber.org/protocol/pubsub#publish-options"
        options.add_field(var="FORM_TYPE", ftype="hidden", value=kind)
        options.add_field(var="pubsub#access_model", value="open")
        payload = ElementTree.Element("{urn:example:text}text")
        payload.text = text
        try:
            await pubsub.publish(me, node, id="current", payload=payload, options=options)
        except slixmpp.exceptions.IqError as error:
            say(self.name, "failed", error.iq["error"]["condition"])
            answer = await pubsub.get_node_config(me, node)
            form = answer["pubsub_owner"]["configure"]["form"]
            form.reply()
            values = form.get_values()
            values["pubsub#access_model"] = "open"
            form["type"] = "submit"
            form.set_values(values)
            await pubsub.set_node_config(me, node, form)
            await pubsub.publish(me, node, id="current", payload=payload, options=options)

    async def read(self, jid, node):
        answer = await self.plugin["xep_0060"].get_items(jid, node)
        for item in answer["pubsub"]["items"]:
            say(self.name, "read", item["payload"].text)


class Component(slixmpp.ComponentXMPP):
    def __init__(self, name, to, secret, port):
        domain = to.partition("/")[0]
        super().__init__(domain, secret, "127.0.0.1", int(port))
        self.stream_header = self.stream_header.replace(f'to="{domain}"', f'to="{to}"')
        self.name = name
        self.auto_reconnect = False
        for plugin in ("xep_0030", "xep_0199"):
            self.register_plugin(plugin)
        self.plugin["xep_0030"].add_identity(category="gateway", itype="test", name="A " + name)
        self.add_event_handler("session_start", lambda _: say(name, "online", domain))
        self.add_event_handler("message", self.heard)
        self.add_event_handler("message_error", self.bounced)
        self.add_event_handler("stream_error", self.stream_error)
        self.add_event_handler("disconnected", lambda why: say(name, "offline"))
        self.add_event_handler("presence_available", lambda p: say(name, "sees", p["from"]))
        self.add_event_handler("presence_unavailable", lambda p: say(name, "loses", p["from"]))
        self.add_event_handler("presence_subscribe", self.asked)

    def heard(self, message):
        if message["type"] in ("chat", "normal"):
            say(self.name, "heard", message["from"], message["body"])
            message.reply(f"{self.name} {message['body']}").send()

    def bounced(self, message):
        say(self.name, "error", message["from"], message["error"]["condition"])

    def asked(self, presence):
        say(self.name, "asked", presence["from"])
        here = {"pfrom": presence["to"], "pto": presence["from"]}
        self.send_presence(ptype="subscribed", **here)
        self.send_presence(**here)

    def stream_error(self, error):
        say(self.name, "stream-error", error["condition"])


class Newcomer(Client):
    def __init__(self, *words):
        super().__init__(*words)
        self.plugin["xep_0077"].create_account = True
        self.add_event_handler("register", self.register)

    async def register(self, _):
        iq = self.Iq()
        iq["type"] = "set"
        iq["register"]["username"] = self.boundjid.user
        iq["register"]["password"] = self.password
        await report(self, "registered", iq.send())


async def report(client, what, answer):
    try:
        await answer
        say(client.name, what)
    except slixmpp.exceptions.IqError as error:
        say(client.name, "failed", error.iq["error"]["condition"])


def give(client, node, fields):
    def fill_in(_, session):
        form = client.plugin["xep_0004"].make_form(ftype="submit")
        for field in fields:
            var, value = field.split("=", 1)
            form.add_field(var=var, value=value)
        session["payload"] = form
        session["next"] = told
        client.plugin["xep_0050"].complete_command(session)

    def told(iq, _):
        notes = [text for _, text in iq["command"]["notes"]]
        say(client.name, "command", iq["command"]["status"], *notes)

    def failed(iq, _):
        say(client.name, "failed", iq["error"]["condition"])

    full = "http://jabber.org/protocol/admin#" + node
    session = {"next": fill_in, "error": failed}
    client.plugin["xep_0050"].start_command(client.boundjid.host, full, session)


def connect(ca, name, jid, password, port, door, mechanism):
    kinds = {"register": Newcomer, "managed": Managed, "publishing": Publishing}
    kind = kinds.get(mechanism, Client)
    client = kind(name, jid, password, mechanism if kind is Client else "-", ca)
    clients[name] = client
    direct = door == "direct"
    client.enable_direct_tls = direct
    client.enable_starttls = not direct
    client.enable_plaintext = False
    client.connect("127.0.0.1", int(port))


async def main(ca):
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := (await reader.readline()).decode().strip():
        command, name, *words = line.split(" ")
        if command == "connect":
            connect(ca, name, *words)
        elif command == "say":
            clients[name].send_message(mto=words[0], mbody=" ".join(words[1:]), mtype="chat")
        elif command == "component":
            clients[name] = Component(name, *words)
            clients[name].connect()
        elif command == "presence":
            clients[name].send_presence(pto=words[0])
        elif command == "ping":
            client = clients[name]
            ping = client.plugin["xep_0199"].send_ping(words[0], timeout=30)
            await report(client, "pong", ping)
        elif command == "roster":
            await clients[name].tell_roster()
        elif command == "archive":
            await clients[name].tell_archive(*words)
        elif command == "search":
            await clients[name].search(*words)
        elif command == "subscribe":
            clients[name].send_presence_subscription(pto=words[0])
        elif command == "register":
            connect(ca, name, words[0], words[1], words[2], "direct", "register")
        elif command == "manage":
            connect(ca, name, words[0], words[1], words[2], "direct", "managed")
        elif command == "break":
            await clients[name].break_off(words[0])
        elif command == "return":
            clients[name].return_to(words[0])
        elif command == "watch":
            clients[name].watch()
        elif command == "avatar":
            await report(clients[name], "did avatar", clients[name].show(int(words[0])))
        elif command == "picture":
            await report(clients[name], "did picture", clients[name].picture(*words))
        elif command == "open":
            await report(clients[name], "did open", clients[name].open(*words))
        elif command == "read":
            await report(clients[name], "did read", clients[name].read(*words))
        elif command == "password":
            changed = clients[name].plugin["xep_0077"].change_password(words[0])
            await report(clients[name], "did password", changed)
        elif command == "cancel":
            cancelled = clients[name].plugin["xep_0077"].cancel_registration()
            await report(clients[name], "did cancel", cancelled)
        elif command == "command":
            give(clients[name], words[0], words[1:])
        elif command == "enter":
            await clients[name].enter(*words)
        elif command == "shout":
            text = " ".join(words[1:])
            clients[name].send_message(mto=words[0], mbody=text, mtype="groupchat")
        elif command == "subject":
            clients[name].plugin["xep_0045"].set_subject(words[0], " ".join(words[1:]))
        elif command == "kick":
            kicked = clients[name].plugin["xep_0045"].set_role(words[0], words[1], "none")
            await report(clients[name], "did kick", kicked)
        elif command == "persist":
            await report(clients[name], "did persist", clients[name].persist(words[0]))
        elif command == "invite":
            clients[name].plugin["xep_0045"].invite(words[0], words[1], "come")
        elif command == "nick":
            rooms = clients[name].plugin["xep_0045"]
            changed = rooms.set_self_nick(slixmpp.JID(words[0]), words[1])
            await report(clients[name], "did nick", changed)
        elif command == "put":
            await clients[name].put(words[0], " ".join(words[1:]))
        elif command == "get":
            await clients[name].get(words[0])
        elif command == "close":
            await clients[name].disconnect()


logging.basicConfig(level=logging.ERROR)
asyncio.run(main(sys.argv[1]))
