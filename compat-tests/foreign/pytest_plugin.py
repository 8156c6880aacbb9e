"""Spares redis-py's tests their tracing; loaded by pytest.

They trace every allocation, of which nothing is told unless memory is looked into, and which takes four fifths of their time.
"""

import tracemalloc


def pytest_configure():
    """Traces nothing."""
    tracemalloc.start = lambda *_: None


def pytest_collection(session) -> None:
    """Dynamis has JSON and Bloom filters without modules, so the tests that require a module version would be skipped."""
    session.config.REDIS_INFO["modules"] = [{"name": name, "ver": 999999} for name in ("ReJSON", "bf")]
