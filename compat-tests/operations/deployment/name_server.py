"""A DNS server for one machine of a lab. It answers from a JSON file that maps names to IPv4 addresses."""

import json
import socket
import struct
import sys
from pathlib import Path

HEADER_BYTES = 12
FOUND, NO_SUCH_NAME = 0x8580, 0x8583
TYPE_A = b"\0\1"


def answer(query, addresses):
    labels, at = [], HEADER_BYTES
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode())
        at += 1 + length
    address, record = addresses.get(".".join(labels)), b""
    if address and query[at + 1 : at + 3] == TYPE_A:
        # The record's name is a pointer to the question's.
        record = struct.pack("!HHHIH", 0xC000 + HEADER_BYTES, 1, 1, 1, 4) + socket.inet_aton(address)
    header = query[:2] + struct.pack("!5H", FOUND if address else NO_SUCH_NAME, 1, bool(record), 0, 0)
    return header + query[HEADER_BYTES : at + 5] + record


if __name__ == "__main__":
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))
    print("listening", flush=True)
    while True:
        request, client = server.recvfrom(4096)
        server.sendto(answer(request, json.loads(Path(sys.argv[1]).read_text())), client)
