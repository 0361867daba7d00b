"""Puts token authentication on port 5001 in front of the registry on port 5000.

Each URL fails once, and for a blob that makes all tokens expire. The way to the registry leads twice through port 5002,
which refuses credentials.
"""
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

seen = set()


def good_token():
    return f"good-{sum('/blobs/' in path for path in seen)}"


class Handler(BaseHTTPRequestHandler):
    def reply(self, status, *headers, body=b""):
        self.send_response(status)
        for header in headers:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)


class Front(Handler):
    def do_GET(self):
        credentials = self.headers.get("Authorization")
        if self.path not in seen:
            seen.add(self.path)
            self.reply(503)
        elif self.path == "/token?scope=repository%3Aapp%3Apull&service=lab":
            is_known = credentials == "Basic " + b64encode(b"ann:sesame").decode()
            token = good_token() if is_known else "anonymous"
            self.reply(200, body=f'{{"token": "{token}"}}'.encode())
        elif credentials == "Bearer " + good_token():
            self.reply(307, ("Location", "http://127.0.0.1:5002/again" + self.path))
        else:
            self.reply(401, ("WWW-Authenticate", 'Bearer realm="http://127.0.0.1:5001/token",service="lab"'))


class Mirror(Handler):
    def do_GET(self):
        if "Authorization" in self.headers:
            self.reply(400)
        elif self.path.startswith("/again"):
            self.reply(307, ("Location", self.path.removeprefix("/again")))
        else:
            self.reply(307, ("Location", "http://127.0.0.1:5000" + self.path))


Thread(target=HTTPServer(("127.0.0.1", 5002), Mirror).serve_forever).start()
HTTPServer(("127.0.0.1", 5001), Front).serve_forever()
