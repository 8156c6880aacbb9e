"""The shopping cart of the Dynamo paper, explained in docs/tutorial.md.

Usage: python cart.py PORT PORT PORT    (three nodes of one cluster on 127.0.0.1)
"""

import json
import sys
import uuid
from dataclasses import dataclass

import redis


@dataclass
class Cart:
    """The merged items of a cart, and the context of the read that returned them."""

    items: set[str]
    context: str
    siblings: int


def load(node: redis.Redis, key: str) -> Cart:
    """Reads all siblings of a cart and merges them by taking their union."""
    context, values = node.execute_command("DYN.GET", key)  # type: ignore[no-untyped-call]
    items = {item for value in values for item in json.loads(value)}
    return Cart(items, context or "", len(values))


def add(node: redis.Redis, key: str, cart: Cart, *items: str) -> None:
    """Stores the cart with more items, replacing only the siblings that `load` saw."""
    value = json.dumps(sorted(cart.items.union(items)))
    # The ID makes the write idempotent, so redis-py can safely resend it after a broken connection.
    node.execute_command("DYN.SET", key, value, "CONTEXT", cart.context, "ID", uuid.uuid4().hex)  # type: ignore[no-untyped-call]


def merge_all(node: redis.Redis, pattern: str) -> None:
    """Replaces the siblings of every matching cart with their union."""
    cursor = "0"
    while True:
        cursor, found = node.execute_command("DYN.SIBLINGS", cursor, "MATCH", pattern, "COUNT", 1000)  # type: ignore[no-untyped-call]
        for key, _field, _count in found:
            add(node, key, load(node, key))
        if cursor == "0":
            return


def check(cart: Cart, siblings: int, items: set[str]) -> None:
    """Prints the cart, and exits with an error if it is not the expected one."""
    print(f"siblings: {cart.siblings}, items: {', '.join(sorted(cart.items))}")
    if (cart.siblings, cart.items) != (siblings, items):
        sys.exit(f"expected siblings: {siblings}, items: {', '.join(sorted(items))}")


def main(ports: list[str]) -> None:
    if len(ports) != 3 or not all(port.isdecimal() for port in ports):
        sys.exit(__doc__)
    phone, laptop, checkout = (redis.Redis("127.0.0.1", int(port), decode_responses=True) for port in ports)
    key = f"cart:{uuid.uuid4().hex}"

    add(phone, key, load(phone, key), "milk")
    check(load(checkout, key), 1, {"milk"})

    # Both devices read the cart before either writes, so neither write replaces the other.
    on_phone, on_laptop = load(phone, key), load(laptop, key)
    add(phone, key, on_phone, "bread")
    add(laptop, key, on_laptop, "eggs")
    cart = load(checkout, key)
    check(cart, 2, {"milk", "bread", "eggs"})

    # The context of that read covers both siblings, so the next write replaces both.
    add(checkout, key, cart, "tea")
    check(load(phone, key), 1, {"milk", "bread", "eggs", "tea"})

    # A background job merges the carts that no client writes again.
    on_phone, on_laptop = load(phone, key), load(laptop, key)
    add(phone, key, on_phone, "jam")
    add(laptop, key, on_laptop, "rice")
    merge_all(checkout, key)
    check(load(phone, key), 1, {"milk", "bread", "eggs", "tea", "jam", "rice"})

    checkout.delete(key)


if __name__ == "__main__":
    main(sys.argv[1:])
