"""Tests that config/haproxy.cfg follows a node to a new address, and also works with names that DNS does not know."""

import json
import sys
from contextlib import closing
from pathlib import Path

from operations import packages
from operations.client import Client
from operations.deployment import CONFIG
from operations.lab import Lab, Node, wait_until

NODE, PROXY = range(2)
PASSWORD = "sesame"


def check(binary):
    program = packages.program("haproxy") or sys.exit("haproxy is missing; run compat-tests/install")
    with closing(Lab(2)) as lab:
        names = lab.folder / "names.json"

        def publish(addresses):
            (draft := names.with_suffix(".new")).write_text(json.dumps(addresses))
            draft.replace(names)

        def move_node(number):
            lab.give_address(NODE, lab.address(number))
            return {f"node-{at}": lab.address(number) for at in (1, 2, 3)}

        def serves():
            return Client(lab.address(PROXY), patience=2, password=PASSWORD)("SET", "key", "value") == "OK"

        lab.give_address(PROXY, lab.address(PROXY))
        publish(move_node(5))
        flags = ["--bind", "*", "--admin-port", "9121", "--admin-bind", "*", "--requirepass", PASSWORD]
        Node(lab, NODE, [str(binary), "--dir", str(lab.folder / "data"), *flags]).start()
        dns = Node(lab, PROXY, [sys.executable, str(Path(__file__).with_name("name_server.py")), str(names)])
        dns.start()
        wait_until("the name server listens", lambda: "listening" in dns.lines())
        libraries = {"LD_LIBRARY_PATH": ":".join(map(str, packages.FOLDER.glob("usr/lib/*-linux-*")))}
        proxy = Node(lab, PROXY, [program, "-dW", "-f", str(CONFIG / "haproxy.cfg")], environment=libraries)
        try:
            proxy.start()
            wait_until("HAProxy serves", serves)
            publish(move_node(6))
            wait_until("HAProxy finds the node's new address", serves)
            proxy.kill()
            publish({})
            lab.set_names(move_node(7))
            proxy.start()
            wait_until("HAProxy uses the hosts file", serves)
        except RuntimeError:
            print(*proxy.lines(), sep="\n", file=sys.stderr)
            raise
    print("== haproxy.cfg: follows DNS to a new address, and falls back to the hosts file", flush=True)
