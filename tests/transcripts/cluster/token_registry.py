"""Puts token authentication on port 5001 in front of the registry on port 5000. Each URL fails once."""
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, HTTPServer

seen = set()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        credentials = self.headers.get("Authorization")
        if self.path not in seen:
            seen.add(self.path)
            self.reply(503)
        elif self.path == "/token?scope=repository%3Aapp%3Apull&service=lab":
            is_known = credentials == "Basic " + b64encode(b"ann:sesame").decode()
            self.reply(200, body=b'{"token": "good"}' if is_known else b'{"token": "anonymous"}')
        elif credentials == "Bearer good":
            self.reply(307, ("Location", "http://127.0.0.1:5000" + self.path))
        else:
            self.reply(401, ("WWW-Authenticate", 'Bearer realm="http://127.0.0.1:5001/token",service="lab"'))

    def reply(self, status, *headers, body=b""):
        self.send_response(status)
        for header in headers:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)


HTTPServer(("127.0.0.1", 5001), Handler).serve_forever()
