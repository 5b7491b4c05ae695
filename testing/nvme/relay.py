"""A relay between guests and a gateway, which can delay or change PDUs. It knows no digests.

The offsets are those of the NVMe Base and TCP Transport specifications.
"""

import contextlib
import socket
import struct
import threading

from harness.namespaces import OWN_IP

IC_RESPONSE, COMMAND, RESPONSE, DATA_TO_HOST = 1, 4, 5, 7
WRITE, IDENTIFY = 1, 6
# What Identify asks for.
NAMESPACE, CONTROLLER, CONTROLLER_LIMITS = 0, 1, 6
CONNECT_INVALID_PARAMETERS, DO_NOT_RETRY = 0x182, 0x4000


def pdus(connection):
    with contextlib.suppress(OSError), connection.makefile("rb") as stream:
        while len(header := stream.read(8)) == 8:
            yield bytearray(header + stream.read(int.from_bytes(header[4:], "little") - 8))


def hang_up(connection):
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Relay:
    """Within its `with` block it is the gateway's portal. Its attributes may change at any time."""

    def __init__(self, gateway):
        self.gateway, self.upstream = gateway, gateway.portal
        self.listener = socket.create_server((OWN_IP, 0))
        self.links = {}  # The connection to the gateway, for each from the guest.
        self.holds_next_write, self.held = False, None
        self.is_open = True  # For new connections.
        # The rest makes the gateway look faulty.
        self.renamed = {}  # The NQN that the gateway sees, for one that the guest sees.
        self.identify_edits = []  # What is asked for, an offset, and the bytes to put there.
        self.refuses_permanently = False  # While the gateway does not listen.

    def __enter__(self):
        self.gateway.portal = self.listener.getsockname()
        spawn(self.accept)
        return self

    def __exit__(self, *_):
        self.gateway.portal = self.upstream
        for connection in [self.listener, *self.links, *self.links.values()]:
            hang_up(connection)

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                spawn(self.serve, self.listener.accept()[0])

    def serve(self, guest):
        if not self.is_open:
            return hang_up(guest)
        try:
            gateway = self.links[guest] = socket.create_connection(self.upstream)
        except OSError:
            return self.refuse(guest)
        for connection in guest, gateway:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        identifies = {}
        spawn(self.to_guest, gateway, guest, identifies)
        for pdu in pdus(guest):
            if pdu[0] == COMMAND:
                identifies[bytes(pdu[10:12])] = pdu[48] if pdu[8] == IDENTIFY else None
                if pdu[8] == WRITE and self.holds_next_write:
                    self.holds_next_write, self.held = False, (gateway, pdu)
                    continue
            with contextlib.suppress(OSError):
                gateway.sendall(rename(pdu, self.renamed.items()))
        if guest in self.links:
            hang_up(gateway)

    def to_guest(self, gateway, guest, identifies):
        for pdu in pdus(gateway):
            for asked, offset, value in self.identify_edits:
                if pdu[0] == DATA_TO_HOST and identifies[bytes(pdu[8:10])] == asked:
                    start = pdu[3] + offset
                    pdu[start:start + len(value)] = value
            with contextlib.suppress(OSError):
                guest.sendall(rename(pdu, map(reversed, self.renamed.items())))
        hang_up(guest)

    def refuse(self, guest):
        if not self.refuses_permanently:
            return hang_up(guest)
        status = (CONNECT_INVALID_PARAMETERS | DO_NOT_RETRY) << 1
        for pdu in pdus(guest):
            if pdu[0] == COMMAND:
                guest.sendall(struct.pack("<BxBxI12x2sH", RESPONSE, 24, 24, pdu[10:12], status))
            else:
                guest.sendall(struct.pack("<BxBxI4xI112x", IC_RESPONSE, 128, 128, 65536))

    def hang_up_on_guest(self):
        """The gateway does not notice: its ends of the connections stay open."""
        links, self.links = self.links, {}
        for guest in links:
            hang_up(guest)

    def deliver_held_write(self):
        gateway, pdu = self.held
        with contextlib.suppress(OSError):
            gateway.sendall(pdu)


def rename(pdu, pairs):
    for pair in pairs:
        pdu = pdu.replace(*(nqn.encode().ljust(256, b"\0") for nqn in pair))
    return pdu
