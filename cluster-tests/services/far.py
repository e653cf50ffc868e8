"""As a program, a server for another machine. As a function, it tries that server in many ways."""

import contextlib
import errno
import os
import socket
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Thread

ECHO, RESET, UNUSED, SILENT = 7000, 7001, 7002, 7003


def echo_at_end(client):
    client.sendall(client.makefile("rb").read())


def reset(client):
    client.recv(1)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def accept(listener, answer):
    while True:
        with listener.accept()[0] as client, contextlib.suppress(OSError):
            answer(client)


def serve(udp_port):
    for port, answer in [(ECHO, echo_at_end), (RESET, reset)]:
        listener = socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
        Thread(target=accept, args=(listener, answer)).start()
    udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    udp.bind(("", udp_port))
    while True:
        udp.sendto(*udp.recvfrom(65535))


def exchange(ip, port, data):
    with socket.create_connection((ip, port), 60) as server:
        server.sendall(data)
        if port == ECHO:
            server.shutdown(socket.SHUT_WR)
        return server.makefile("rb").read() == data


def datagram(ip, port, data, protocol=0):
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM, protocol) as server:
        server.settimeout(60)
        server.connect((ip, port))
        server.send(data)
        return server.recv(65535)[6:] == data[6:]


def listen_on_servers_port(ip):
    with socket.create_connection((ip, ECHO), 60), socket.create_server(("", ECHO)):
        return True


def outcome(attempt):
    try:
        return attempt()
    except OSError as error:
        return errno.errorcode.get(error.errno, "waits")


def main(args):
    ip = args["ip"]
    kind, icmp = (128, socket.IPPROTO_ICMPV6) if ":" in ip else (8, socket.IPPROTO_ICMP)
    attempts = {
        "half closed": lambda: exchange(ip, ECHO, os.urandom(8 << 20)),
        "many": lambda: all(ThreadPoolExecutor(20).map(lambda n: exchange(ip, ECHO, bytes(n)), range(200))),
        "same port": lambda: listen_on_servers_port(ip),
        "reset": lambda: exchange(ip, RESET, b"x"),
        "unused": lambda: socket.create_connection((ip, UNUSED), 60).close(),
        "silent": lambda: socket.create_connection((ip, SILENT), 0.2).close(),
        "datagram": lambda: datagram(ip, ECHO, os.urandom(9000)),
        "unused datagram": lambda: datagram(ip, UNUSED, b"x"),
        "ping": lambda: datagram(ip, 0, bytes([kind, 0, 0, 0, 0, 0, 0, 7]) + b"hello", icmp),
        "resolver": lambda: datagram("127.0.0.1", 53, b"a question"),
    }
    return {name: outcome(attempt) for name, attempt in attempts.items()}


if __name__ == "__main__":
    serve(int(sys.argv[1]))
