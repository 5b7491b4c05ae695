#!/bin/bash
# nbd-client 3.24 (Debian 12) offers only TLS 1.2, although its GnuTLS knows TLS 1.3. So it cannot
# connect to a server that requires TLS 1.3, as `ogee daemon nbd` does.
#
# Lets nbd-client list the exports of a stub server on loopback, reads its ClientHello, and fails if
# the behaviour has changed. Needs nbd-client and python3.
set -euo pipefail
PATH=$PATH:/usr/sbin
python3 - <<'END'
import io, socket, struct, subprocess

listener = socket.create_server(("127.0.0.1", 0))
listener.settimeout(60)
port = str(listener.getsockname()[1])
client = subprocess.Popen(["nbd-client", "-x", "-l", "127.0.0.1", port], stdout=subprocess.DEVNULL)
peer, _ = listener.accept()
stream = peer.makefile("rb")
peer.sendall(b"NBDMAGICIHAVEOPT\0\1")
STARTTLS, ACK, SUPPORTED_VERSIONS = 5, 1, b"\0\x2b"
assert struct.unpack(">I8sII", stream.read(20))[2] == STARTTLS
peer.sendall(struct.pack(">QIII", 0x3E889045565A9, STARTTLS, ACK, 0))

def vector(source, length_bytes):
    return io.BytesIO(source.read(int.from_bytes(source.read(length_bytes), "big")))

assert stream.read(3)[0] == 22, "not a TLS handshake"
hello = vector(stream, 2)
client.kill()
assert hello.read(38)[4:6] == b"\3\3"
extensions = [vector(hello, length_bytes) for length_bytes in (1, 2, 1, 2)][-1]
while kind := extensions.read(2):
    assert kind != SUPPORTED_VERSIONS, "nbd-client has changed"
    vector(extensions, 2)
print("nbd-client offers TLS 1.2 and nothing newer")
END
