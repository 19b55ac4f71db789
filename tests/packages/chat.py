"""People who chat with slixmpp while the nodes change, and the judgement of what their devices got."""

import asyncio
import http.client
import logging
import socket
import ssl
import threading
from urllib.parse import urlsplit
from xml.etree import ElementTree

import slixmpp
from containers import WAIT_SECONDS_MAX, say, wait_for
from slixmpp.xmlstream.xmlstream import NotConnectedError

NAMES = ["romeo", "juliet", "nurse", "tybalt", "mercutio"]
PASSWORD = "Wherefore art thou"
MESSAGES_PER_SECOND = 3
# Every so many messages go to the room, which takes 60 a minute from one account.
ROOM_INTERVAL = 6
UPLOAD = "urn:xmpp:http:upload:0"

logging.basicConfig(level=logging.ERROR)
# slixmpp logs an exception for each stanza that is due just as its connection ends
logging.getLogger("slixmpp.xmlstream.xmlstream").addFilter(
    lambda record: not (record.exc_info and record.exc_info[0] is NotConnectedError)
)


class Device(slixmpp.ClientXMPP):
    """Connects again whenever it has lost its connection, and resumes its session."""

    def __init__(self, jid, address, authority, is_direct_tls):
        super().__init__(jid, PASSWORD)
        self.balancer = address
        self.ca_certs = authority
        self.ssl_context = ssl.create_default_context(cafile=authority)
        self.enable_direct_tls = is_direct_tls
        self.enable_starttls = not is_direct_tls
        self.enable_plaintext = False
        for plugin in ("xep_0030", "xep_0045", "xep_0198", "xep_0313"):
            self.register_plugin(plugin)
        self.online = asyncio.Event()
        self.logins = 0
        self.resumptions = 0
        # texts that the server has acknowledged, each with its type
        self.confirmed = []
        # texts that have arrived, each with its type and the name of its sender
        self.received = []
        self.errors = []
        self.add_event_handler("sm_enabled", self.on_login)
        self.add_event_handler("session_resumed", self.on_resumption)
        self.add_event_handler("disconnected", self.on_disconnection)
        self.add_event_handler("stanza_acked", self.on_acknowledgement)
        self.add_event_handler("message", self.on_message)
        self.add_event_handler("message_error", lambda stanza: self.errors.append(str(stanza)))
        self.add_event_handler("failed_all_auth", lambda _: self.errors.append("the login has failed"))
        self.connect(*address)

    def on_login(self, _):
        self.logins += 1
        self.send_presence()
        self.online.set()

    def on_resumption(self, _):
        self.resumptions += 1
        self.online.set()

    def on_disconnection(self, _):
        self.online.clear()
        self.connect(*self.balancer)

    def on_acknowledgement(self, stanza):
        if isinstance(stanza, slixmpp.Message):
            self.confirmed.append((stanza["type"], stanza["body"]))

    def on_message(self, message):
        sender = message["from"].resource if message["type"] == "groupchat" else message["from"].user
        if message["type"] != "error":
            self.received.append((message["type"], sender, message["body"]))

    def texts_to(self, kind):
        return [text for its_kind, text in self.confirmed if its_kind == kind]

    def texts_from(self, kind, name):
        return [text for *source, text in self.received if source == [kind, name]]

    async def leave(self):
        self.del_event_handler("disconnected", self.on_disconnection)
        self.cancel_connection_attempt()
        await self.disconnect()


class Chat:
    """Each person writes to the next one and to a room, from `begin` until `judge`.

    `locate` returns the address at which clients reach a port of the service.
    """

    def __init__(self, domain, authority, locate):
        self.domain = domain
        self.authority = authority
        self.locate = locate
        self.room = slixmpp.JID(f"verona@conference.{domain}")
        self.devices = {}
        # asyncio complains if a device with tasks is dropped before `close`
        self.laptops = []
        self.writers = []
        self.is_writing = True
        self.files = {}
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()

    def call(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(WAIT_SECONDS_MAX)

    def begin(self, container):
        for name in NAMES:
            container.execute("jabiru", "user", "add", f"{name}@{self.domain}", stdin=PASSWORD)
        self.call(self.enter())
        self.go_on("the chat has begun")

    async def log_in(self, name, resource):
        is_direct_tls = NAMES.index(name) % 2 == 0
        address = self.locate(5223 if is_direct_tls else 5222)
        device = Device(f"{name}@{self.domain}/{resource}", address, self.authority, is_direct_tls)
        await device.online.wait()
        return device

    async def enter(self):
        for name in NAMES:
            device = self.devices[name] = await self.log_in(name, "phone")
            await device.plugin["xep_0045"].join_muc_wait(self.room, name, timeout=WAIT_SECONDS_MAX)
            if name == NAMES[0]:
                form = device.plugin["xep_0004"].make_form(ftype="submit")
                await device.plugin["xep_0045"].set_room_config(self.room, form)
        self.writers = [asyncio.create_task(self.write(name)) for name in NAMES]

    async def write(self, name):
        device = self.devices[name]
        number = 0
        while self.is_writing:
            await device.online.wait()
            number += 1
            if number % ROOM_INTERVAL == 0:
                device.send_message(self.room, f"{name} {number}", mtype="groupchat")
            else:
                device.send_message(f"{partner(name)}@{self.domain}", f"{name} {number}", mtype="chat")
            # the speed of writing; no check depends on it
            await asyncio.sleep(1 / MESSAGES_PER_SECOND)

    def go_on(self, event):
        """Waits until all have new messages from their partner and the room, and uploads a file."""
        before = {name: len(device.received) for name, device in self.devices.items()}

        def has_news(name):
            device = self.devices[name]
            assert not device.errors and device.logins == 1, f"{name}: {device.logins} logins, {device.errors}"
            return {kind for kind, *_ in device.received[before[name] :]} == {"chat", "groupchat"}

        wait_for(f"the chat goes on after this: {event}", lambda: all([has_news(name) for name in NAMES]))
        content = event.encode() * 1000
        put, get = self.call(self.request_slot(len(content)))
        assert self.request("PUT", put, content)[0] == 201
        self.files[get] = content
        say(event)

    async def request_slot(self, size):
        device = self.devices[NAMES[0]]
        await device.online.wait()
        iq = device.make_iq_get(ito=self.domain)
        iq.append(ElementTree.Element(f"{{{UPLOAD}}}request", filename="letter", size=str(size)))
        slot = (await iq.send()).xml[0]
        return [slot.find(f"{{{UPLOAD}}}{way}").get("url") for way in ("put", "get")]

    def request(self, method, url, body=None):
        parts = urlsplit(url)
        connection = http.client.HTTPConnection(parts.netloc)
        tcp = socket.create_connection(self.locate(parts.port or 443), WAIT_SECONDS_MAX)
        context = ssl.create_default_context(cafile=self.authority)
        with context.wrap_socket(tcp, server_hostname=parts.hostname) as connection.sock:
            connection.request(method, url.split(parts.netloc, 1)[1], body)
            answer = connection.getresponse()
            return answer.status, answer.read()

    async def write_last_words(self):
        self.is_writing = False
        await asyncio.gather(*self.writers)
        for name, device in self.devices.items():
            await device.online.wait()
            device.send_message(f"{partner(name)}@{self.domain}", "farewell", mtype="chat")
            device.send_message(self.room, "farewell", mtype="groupchat")
            # slixmpp writes its own requests before the stanza, so they do not cover the last one
            await device.waiting_queue.join()
            device.plugin["xep_0198"].request_ack()

    async def read_archive(self, name):
        """What a new device finds of the messages from `name` to the partner."""
        device = await self.log_in(partner(name), "laptop")
        self.laptops.append(device)
        pages = device.plugin["xep_0313"].iterate(with_jid=slixmpp.JID(f"{name}@{self.domain}"), rsm={"max": 100})
        texts = [one["mam_result"]["forwarded"]["stanza"]["body"] async for one in pages]
        await device.leave()
        return texts

    def judge(self):
        """Each confirmed message has arrived once and in order, and no device had to log in again."""
        self.call(self.write_last_words())
        for name, sender in self.devices.items():
            wait_for(f"all of {name} is confirmed", lambda: ("groupchat", "farewell") in sender.confirmed)
            ways = [("chat", partner(name)), *(("groupchat", other) for other in NAMES)]
            for kind, other in ways:
                recipient = self.devices[other]
                wait_for(f"{other} hears {name}", lambda: "farewell" in recipient.texts_from(kind, name))
                compare(f"{kind} from {name} to {other}", sender.texts_to(kind), recipient.texts_from(kind, name))
            compare(f"the archive of {partner(name)}", sender.texts_to("chat"), self.call(self.read_archive(name)))
            assert not sender.errors, f"{name} got errors: {sender.errors}"
            assert sender.logins == 1, f"{name} had to log in {sender.logins} times"
            assert sender.resumptions > 0, f"the node of {name} was never replaced"
        for url, content in self.files.items():
            assert self.request("GET", url) == (200, content), f"{url} is lost"
        messages = sum(len(device.confirmed) for device in self.devices.values())
        resumptions = sum(device.resumptions for device in self.devices.values())
        say(f"{messages} messages and {len(self.files)} files have arrived, through {resumptions} resumptions")

    def close(self):
        async def end():
            await asyncio.gather(*(device.leave() for device in self.devices.values()))
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        self.call(end())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()


def partner(name):
    return NAMES[(NAMES.index(name) + 1) % len(NAMES)]


def compare(what, sent, received):
    lost = [text for text in sent if text not in received]
    repeated = sorted({text for text in received if received.count(text) > 1})
    assert not lost and not repeated, f"{what}: lost {lost}, repeated {repeated}"
    assert received == sent, f"{what}: sent {sent}, but received {received}"
