"""Stands between a client and a server on this machine, and prints what both say.

    record.py PORT SERVER_PORT FOLDER [direct]

The client connects to 127.0.0.1:PORT, the server listens on 127.0.0.1:SERVER_PORT. FOLDER
has the certificate that the client gets (`cert.pem`, `key.pem`). Both change to TLS by
STARTTLS, or with `direct` speak it from the first byte. What one side writes at a time is a
line: `C` the client's, `S` the server's. Channel binding to the TLS connection fails here,
as it must.
"""

import asyncio
import ssl
import sys
from pathlib import Path

PROCEED = b"<proceed"


class Recorder:
    def __init__(self, server_port: int, folder: Path, direct: bool) -> None:
        self.server_port = server_port
        self.direct = direct
        self.shown = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self.shown.load_cert_chain(folder / "cert.pem", folder / "key.pem")
        self.shown.set_alpn_protocols(["xmpp-client"])
        # the server is this machine's own
        self.trusting = ssl.create_default_context()
        self.trusting.check_hostname = False
        self.trusting.verify_mode = ssl.CERT_NONE
        self.count = 0

    async def connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.count += 1
        number = self.count
        tls = self.trusting if self.direct else None
        there = await asyncio.open_connection("127.0.0.1", self.server_port, ssl=tls)
        secured = asyncio.Event()
        if self.direct:
            secured.set()
        print(f"{number} - connected", flush=True)
        await asyncio.gather(
            self.client(number, reader, there[1], secured),
            self.server(number, there[0], there[1], writer, secured),
        )

    async def client(
        self,
        number: int,
        reader: asyncio.StreamReader,
        there: asyncio.StreamWriter,
        secured: asyncio.Event,
    ) -> None:
        while heard := await self.read(reader):
            print(f"{number} C {heard!r}", flush=True)
            there.write(heard)
            if b"<starttls" in heard:
                await secured.wait()
        there.close()

    async def server(
        self,
        number: int,
        reader: asyncio.StreamReader,
        there: asyncio.StreamWriter,
        writer: asyncio.StreamWriter,
        secured: asyncio.Event,
    ) -> None:
        while heard := await self.read(reader):
            print(f"{number} S {heard!r}", flush=True)
            if not heard.startswith(PROCEED) or secured.is_set():
                writer.write(heard)
                continue
            await there.start_tls(self.trusting)
            # what the client says next belongs to TLS
            writer.transport.pause_reading()
            writer.write(heard)
            await writer.start_tls(self.shown)
            secured.set()
        writer.close()

    async def read(self, reader: asyncio.StreamReader) -> bytes:
        try:
            return await reader.read(1 << 16)
        except (ConnectionError, ssl.SSLError):
            return b""


async def main() -> None:
    port, server_port, folder, *rest = sys.argv[1:]
    recorder = Recorder(int(server_port), Path(folder), rest == ["direct"])
    tls = recorder.shown if recorder.direct else None
    server = await asyncio.start_server(recorder.connected, "127.0.0.1", int(port), ssl=tls)
    await server.serve_forever()


asyncio.run(main())
