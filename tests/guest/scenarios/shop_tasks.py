"""The task of shop_app.py, in a module that nodes can import."""


def exhaust_memory_once(marker):
    if marker.exists():
        return "retried"
    marker.touch()
    return len(b"x" * (1 << 30))
