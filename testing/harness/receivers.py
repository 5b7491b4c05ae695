"""A webhook and a mail server for notifications. Both run in threads of the test, with TLS."""

import base64
import email
import email.policy
import http.server
import json
import socketserver
import ssl
import threading
from pathlib import Path

from .commands import run
from .namespaces import OWN_IP


def certify_receivers():
    """Returns the receivers' TLS context, and the file by which a client can trust them."""
    run(f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=receiver \
        -addext subjectAltName=IP:{OWN_IP} -addext basicConstraints=CA:FALSE \
        -keyout receiver.key -out receiver.pem""")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("receiver.pem", "receiver.key")
    return context, str(Path("receiver.pem").absolute())


class Receiver(socketserver.ThreadingTCPServer):
    """`messages` holds what it has accepted, and `address` is its HOST:PORT."""

    daemon_threads = True

    def __init__(self, handler, tls):
        super().__init__((OWN_IP, 0), handler)
        self.tls, self.messages = tls, []
        self.address = f"{OWN_IP}:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Webhook(Receiver):
    """Accepts JSON at `url` while `status` is 200. Its responses quote the path, as many do."""

    def __init__(self, tls, path):
        self.path, self.status = path, 200
        super().__init__(WebhookRequest, tls)
        self.url = f"https://{self.address}{path}"

    def get_request(self):
        connection, address = super().get_request()
        return self.tls.wrap_socket(connection, server_side=True), address


class WebhookRequest(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_right = (self.path, self.headers["Content-Type"]) == (self.server.path, "application/json")
        status = self.server.status if is_right else 404
        if status == 200:
            self.server.messages.append(message)
        self.send_response(status, self.path)
        self.send_header("Content-Length", str(len(self.path)))
        self.end_headers()
        self.wfile.write(self.path.encode())

    def log_message(self, *_):
        pass


class MailServer(Receiver):
    """Accepts mail only after TLS and a login. `mode` is starttls, implicit, or off for a server
    that offers a login without TLS. `logins` has every attempt, as (user, password)."""

    def __init__(self, tls, login, mode="starttls"):
        self.login, self.mode, self.logins = login, mode, []
        super().__init__(MailSession, tls)


class MailSession(socketserver.BaseRequestHandler):
    def start_tls(self):
        self.request = self.server.tls.wrap_socket(self.request, server_side=True)
        self.lines = self.request.makefile("rb")

    def reply(self, text):
        self.request.sendall(f"{text}\r\n".encode())

    def handle(self):
        self.lines = self.request.makefile("rb")
        if self.server.mode == "implicit":
            self.start_tls()
        needs_tls, is_known = self.server.mode == "starttls", False
        self.reply("220 test")
        while words := self.lines.readline().decode().split():
            match words[0]:
                case "EHLO":
                    self.reply("250-test\r\n250 " + ("STARTTLS" if needs_tls else "AUTH PLAIN"))
                case "STARTTLS" if needs_tls:
                    self.reply("220 ready")
                    self.start_tls()
                    needs_tls = False
                case "AUTH":
                    login = tuple(base64.b64decode(words[2]).decode().split("\0")[1:])
                    self.server.logins.append(login)
                    is_known = login == self.server.login and not needs_tls
                    self.reply("235 welcome" if is_known else f"535 {login[1]} is wrong")
                case "MAIL" | "RCPT" if is_known:
                    self.reply("250 ok")
                case "DATA" if is_known:
                    self.reply("354 continue")
                    lines = (line.removeprefix(b".") for line in iter(self.lines.readline, b".\r\n"))
                    mail = email.message_from_bytes(b"".join(lines), policy=email.policy.default)
                    self.server.messages.append(mail)
                    self.reply("250 accepted")
                case "QUIT":
                    self.reply("221 bye")
                    return
                case _:
                    self.reply("530 not allowed")
