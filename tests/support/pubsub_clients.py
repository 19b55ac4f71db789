"""Goes through the life of a node with the publish-subscribe module of a client library.

Arguments: slixmpp or aioxmpp, the CA file, and the STARTTLS ports for romeo and for juliet.
"""

import asyncio
import ssl
import sys

SERVICE = "pubsub.localhost"
PASSWORD = "secret"


async def with_slixmpp(ca, ports):
    import slixmpp

    async def log_in(user, port):
        client = slixmpp.ClientXMPP(f"{user}@localhost", PASSWORD, sasl_mech="PLAIN")
        client.ssl_context = ssl.create_default_context(cafile=ca)
        client.enable_direct_tls = False
        client.register_plugin("xep_0060")
        client.connect("127.0.0.1", port)
        await client.wait_until("session_start")
        client.send_presence()
        await client.wait_until("presence_available")
        return client

    romeo, juliet = await log_in("romeo", ports[0]), await log_in("juliet", ports[1])
    events = asyncio.Queue()
    for name in ("publish", "retract", "purge", "delete"):
        juliet.add_event_handler(
            f"pubsub_{name}", lambda _, name=name: events.put_nowait(name)
        )
    owner, reader = romeo.plugin["xep_0060"], juliet.plugin["xep_0060"]
    node = (await owner.create_node(SERVICE, None))["pubsub"]["create"]["node"]
    form = (await owner.get_node_config(SERVICE, node))["pubsub_owner"]["configure"][
        "form"
    ]
    form["type"] = "submit"
    form.get_fields()["pubsub#access_model"]["value"] = "whitelist"
    await owner.set_node_config(SERVICE, node, form)
    await owner.modify_affiliations(SERVICE, node, [("juliet@localhost", "member")])
    await reader.subscribe(SERVICE, node)
    listed = await owner.get_node_subscriptions(SERVICE, node)
    assert [str(it["jid"]) for it in listed["pubsub_owner"]["subscriptions"]] == [
        "juliet@localhost"
    ]
    own = await reader.get_affiliations(SERVICE)
    assert [it["affiliation"] for it in own["pubsub"]["affiliations"]] == ["member"]
    await owner.publish(
        SERVICE, node, id="1", payload=slixmpp.ET.fromstring("<a xmlns='urn:a'/>")
    )
    assert [
        it["id"] for it in (await reader.get_items(SERVICE, node))["pubsub"]["items"]
    ] == ["1"]
    await owner.retract(SERVICE, node, "1", notify=True)
    await owner.purge(SERVICE, node)
    await owner.delete_node(SERVICE, node)
    assert [await events.get() for _ in range(4)] == [
        "publish",
        "retract",
        "purge",
        "delete",
    ]


async def with_aioxmpp(ca, ports):
    import aioxmpp
    import aioxmpp.connector
    import aioxmpp.pubsub.xso

    @aioxmpp.pubsub.xso.as_payload_class
    class Note(aioxmpp.xso.XSO):
        TAG = ("urn:a", "a")

    def client(user, port):
        # its check of certificates needs functions that pyOpenSSL no longer has
        security = aioxmpp.make_security_layer(PASSWORD, no_verify=True)
        peer = [("127.0.0.1", port, aioxmpp.connector.STARTTLSConnector())]
        jid = aioxmpp.JID.fromstr(f"{user}@localhost")
        return aioxmpp.PresenceManagedClient(jid, security, override_peer=peer)

    romeo, juliet = client("romeo", ports[0]), client("juliet", ports[1])
    owner, reader = (
        romeo.summon(aioxmpp.PubSubClient),
        juliet.summon(aioxmpp.PubSubClient),
    )
    service, events = aioxmpp.JID.fromstr(SERVICE), asyncio.Queue()
    for name in ("on_item_published", "on_item_retracted", "on_node_deleted"):
        getattr(reader, name).connect(
            lambda *_, name=name, **__: events.put_nowait(name)
        )
    async with romeo.connected(), juliet.connected():
        assert await reader.get_features(service)
        node = await owner.create(service)
        form = aioxmpp.pubsub.xso.NodeConfigForm.from_xso(
            await owner.get_node_config(service, node)
        )
        form.access_model.value = "whitelist"
        await owner.set_node_config(service, form.render_reply(), node)
        await owner.change_node_affiliations(
            service, node, [(juliet.local_jid.bare(), "member")]
        )
        await reader.subscribe(service, node, subscription_jid=juliet.local_jid)
        assert [name for name, _ in await reader.get_nodes(service)] == [node]
        id_ = await owner.publish(service, node, Note())
        assert [
            it.id_ for it in (await reader.get_items(service, node)).payload.items
        ] == [id_]
        await owner.retract(service, node, id_, notify=True)
        await owner.delete(service, node)
        got = [await events.get() for _ in range(3)]
        assert got == ["on_item_published", "on_item_retracted", "on_node_deleted"], got


if __name__ == "__main__":
    run = {"slixmpp": with_slixmpp, "aioxmpp": with_aioxmpp}[sys.argv[1]]
    asyncio.run(
        asyncio.wait_for(run(sys.argv[2], [int(port) for port in sys.argv[3:]]), 30)
    )
