"""Serve a table from four uvicorn workers. One of them builds it, and all map the same file.

A restart builds nothing, unless the source has changed. The files are in the working directory.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.request import urlopen

from fastapi import FastAPI

import dsm_native as dsm

WORKERS = 4


def record(event):
    with open("events.log", "a") as log:
        print(event, file=log)


def read_products():
    record("build")
    return {product["name"]: product for product in json.loads(Path("products.json").read_text())}


@asynccontextmanager
async def lifespan(app):
    sources = ["products.json", __file__]
    app.state.products = dsm.open_frozen("products.frozen", build=read_products, sources=sources)
    record("ready")
    yield


app = FastAPI(lifespan=lifespan)


@app.get("/products/{name}")
def show(name: str):
    return dsm.thaw(app.state.products[name])


def write_source(price):
    products = [{"name": f"item{n}", "price": price, "tags": ["new"]} for n in range(50_000)]
    Path("products.json").write_text(json.dumps(products))


def serve_once(title):
    """Start the workers, send a request, and stop them."""
    log = Path("events.log")
    log.write_text("")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "uvicorn", "frozen_file:app", f"--workers={WORKERS}"]
        command += [f"--fd={listener.fileno()}", "--log-level=error", f"--app-dir={sys.path[0]}"]
        address = f"http://127.0.0.1:{listener.getsockname()[1]}/products/item7"
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as server:
            try:
                while log.read_text().count("ready") < WORKERS and server.poll() is None:
                    time.sleep(0.05)
                with urlopen(address, timeout=50) as response:
                    product = json.load(response)
            finally:
                server.terminate()
    print(f"{title}: builds: {log.read_text().count('build')}, answer: {product}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_source(price=5)
        serve_once("first start")
        serve_once("restart")
        write_source(price=6)
        serve_once("changed source")
