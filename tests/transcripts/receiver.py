"""An HTTP and an SMTP server on loopback. Prints their ports, then each message as JSON, until its input ends."""

import asyncio
import email
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from aiosmtpd.smtp import SMTP


def report(headers, **fields):
    print(json.dumps({name.lower(): value for name, value in headers.items()} | fields), flush=True)


class Requests(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        self.send_response_only(204)
        self.end_headers()
        report(self.headers, body=body)


class Mail:
    async def handle_DATA(self, server, session, envelope):
        message = email.message_from_bytes(envelope.content)
        report(message, body=message.get_payload(), recipients=envelope.rcpt_tos)
        return "250 OK"


async def main():
    http = HTTPServer(("127.0.0.1", 0), Requests)
    threading.Thread(target=http.serve_forever, daemon=True).start()
    smtp = await asyncio.get_running_loop().create_server(lambda: SMTP(Mail(), hostname="localhost"), "127.0.0.1", 0)
    print(http.server_port, smtp.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
