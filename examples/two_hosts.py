"""Two hosts share a region in etcd, and work on the same pages. One is killed on the way.

Each is a process with a cluster of its own here; with machines of your own, you start the same
program on each, and name the addresses of your etcd.
"""

import contextlib
import subprocess
import sys
import tempfile
import time
import urllib.request

import dsm_native as dsm

ETCD = "127.0.0.1:23790"
HOSTS = ("left", "right")
PAGES = 200


@contextlib.contextmanager
def etcd():
    """One member for a trial."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        url = f"http://{ETCD}"
        words = ["etcd", "--data-dir", folder, "--listen-peer-urls", "http://127.0.0.1:23800"]
        words += ["--listen-client-urls", url, "--advertise-client-urls", url]
        with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
            for _ in range(1000):
                with contextlib.suppress(OSError):
                    urllib.request.urlopen(f"{url}/health").close()
                    break
                time.sleep(0.02)
            yield
            process.kill()


def work(host: str) -> None:
    """What runs on each host; one begins at the first page, the other at the last."""
    with dsm.open(f"etcd://{ETCD}/shop", host=host) as shop:  # on one machine: dsm.open("shop")
        pages = shop.region("pages", consistency="causal")

        def visit(number: int) -> None:
            if number not in pages:  # read from this host's memory
                pages[number] = f"{number * number} by {host}"

        shop.map(visit, range(PAGES) if host == "left" else reversed(range(PAGES)))


def main() -> None:
    with etcd():
        left, right = (subprocess.Popen([sys.executable, __file__, host]) for host in HOSTS)
        with dsm.open(f"etcd://{ETCD}/shop", host="left") as shop:
            pages = shop.region("pages")
            while not any("left" in text for text in pages.values()):
                time.sleep(0.01)
            left.kill()
            left.wait()
            print("the other host ended well:", right.wait() == 0)
            squares = [int(pages[number].split()[0]) for number in range(PAGES)]
            print("every page is right:", squares == [n * n for n in range(PAGES)])


if __name__ == "__main__":
    work(sys.argv[1]) if len(sys.argv) > 1 else main()
