"""Asks the coturn on this machine for which peers it would relay (RFC 8656 §9). Nothing is sent to a peer."""

import base64
import hashlib
import hmac
import ipaddress
import os
import socket
import struct
import time

ALLOCATE, CREATE_PERMISSION = 3, 8
USERNAME, INTEGRITY, ERROR, PEER, REALM, NONCE, FAMILY, TRANSPORT = 6, 8, 9, 0x12, 0x14, 0x15, 0x17, 0x19

DENIED = """10.1.2.3 100.64.0.1 169.254.1.1 172.16.0.1 192.0.0.1 192.168.0.1 198.18.0.1 240.0.0.1
    ::ffff:10.1.2.3 ::ffff:127.0.0.1 ::ffff:0:10.1.2.3 ::10.1.2.3 64:ff9b::10.1.2.3 64:ff9b:1::10.1.2.3
    2002:a01:203::1 2001::f5fe:fdfc fd00::1 fe80::1 fec0::1
    ::ffff:10.1.2.0 ::ffff:0.0.0.0 ::ffff:0:10.1.2.0 ::10.1.2.0 ::10.0.0.0 64:ff9b::10.1.2.0 64:ff9b:1:a01:2:300::""".split()
# addresses for documentation stand in for public ones
ALLOWED = ["203.0.113.7", "2001:db8::1"]


def attribute(kind, value):
    return struct.pack("!HH", kind, len(value)) + value + bytes(-len(value) % 4)


def request(tcp, method, attributes, key=None):
    """Returns the attributes of the answer."""
    transaction = bytes.fromhex("2112a442") + os.urandom(12)
    if peer := attributes.get(PEER):
        masked = bytes(a ^ b for a, b in zip(peer.packed, transaction))
        attributes = attributes | {PEER: bytes([0, 1 if peer.version == 4 else 2, 0, 0]) + masked}
    body = b"".join(attribute(*pair) for pair in attributes.items())
    message = struct.pack("!HH", method, len(body) + (24 if key else 0)) + transaction + body
    tcp.write(message + (attribute(INTEGRITY, hmac.digest(key, message, "sha1")) if key else b""))
    tcp.flush()
    rest = tcp.read(int.from_bytes(tcp.read(20)[2:4], "big"))
    answer = {}
    while rest:
        kind, size = struct.unpack_from("!HH", rest)
        answer[kind] = rest[4 : 4 + size]
        rest = rest[4 + size + -size % 4 :]
    return answer


def is_allowed(address):
    peer = ipaddress.ip_address(address)
    with socket.create_connection(("127.0.0.1", 3478), 60) as connection, connection.makefile("rwb") as tcp:
        relay = {TRANSPORT: bytes([17, 0, 0, 0]), FAMILY: bytes([1 if peer.version == 4 else 2, 0, 0, 0])}
        challenge = request(tcp, ALLOCATE, relay)
        user = f"{int(time.time()) + 3600}:{peer.packed.hex()}".encode()
        password = base64.b64encode(hmac.digest(b"SECRET", user, "sha1"))
        key = hashlib.md5(b":".join([user, challenge[REALM], password])).digest()
        login = {USERNAME: user, REALM: challenge[REALM], NONCE: challenge[NONCE]}
        answer = request(tcp, ALLOCATE, relay | login, key)
        assert ERROR not in answer, answer
        error = request(tcp, CREATE_PERMISSION, {PEER: peer} | login, key).get(ERROR)
        assert error is None or error[2:4] == bytes([4, 3]), error
        return error is None


allowed = [address for address in DENIED + ALLOWED if is_allowed(address)]
assert allowed == ALLOWED, allowed
