"""Share a region in etcd between two hosts that process the same pages, and kill one host.

Here each host is a process with its own cluster. On real machines, start the same program on each
one and pass the addresses of your etcd servers.
"""

import contextlib
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

import dsm_native as dsm

PAGES = 200


@contextlib.contextmanager
def etcd():
    """One member for a trial, on ports that are free; its address."""
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        url, peers = (f"http://127.0.0.1:{each.getsockname()[1]}" for each in (a, b))
    with tempfile.TemporaryDirectory() as folder:
        words = ["etcd", "--data-dir", folder, "--listen-peer-urls", peers]
        words += ["--listen-client-urls", url, "--advertise-client-urls", url]
        with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
            try:
                for _ in range(1000):
                    with contextlib.suppress(OSError):
                        urllib.request.urlopen(f"{url}/health").close()
                        break
                    time.sleep(0.02)
                yield url.replace("http", "etcd")
            finally:
                process.kill()


def work(address: str, host: str) -> None:
    """What runs on each host; one begins at the first page, the other at the last."""
    with dsm.open(f"{address}/shop", host=host) as shop:  # on one machine: dsm.open("shop")
        pages = shop.region("pages", consistency="causal")

        def visit(number: int) -> None:
            if number not in pages:  # read from this host's memory
                pages[number] = f"{number * number} by {host}"

        shop.map(visit, range(PAGES) if host == "left" else reversed(range(PAGES)))


def main() -> None:
    with etcd() as address:
        program = [sys.executable, __file__, address]
        left, right = (subprocess.Popen([*program, host]) for host in ("left", "right"))
        with dsm.open(f"{address}/shop", host="left") as shop:
            pages = shop.region("pages")
            pages.wait(0, newer_than=0)  # the left one's first page
            left.kill()
            left.wait()
            print("the other host ended well:", right.wait() == 0)
            squares = [int(pages[number].split()[0]) for number in range(PAGES)]
            print("every page is right:", squares == [n * n for n in range(PAGES)])


if __name__ == "__main__":
    work(*sys.argv[1:]) if len(sys.argv) > 1 else main()
