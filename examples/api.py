"""A FastAPI application whose workers share a cache, a counter and a rate limiter.

Serve it from this directory with `uvicorn api:app --workers 4`. Run as a script, it starts that
server, sends a hundred requests and inspects the workers' shared state.
"""

import asyncio
import json
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from urllib.error import URLError
from urllib.request import urlopen

from fastapi import FastAPI, HTTPException

import dsm_native as dsm

ALLOWED = 60  # requests of one client in each minute, so up to 120 around the end of one
PORT = 8765

app = FastAPI()


@dsm.memoize("articles", ttl=300, max_bytes="64M")
async def article(name):
    dsm.open("api").default.add("queries")
    await asyncio.sleep(0.2)  # the database
    return {"name": name, "euro": 7}


@app.get("/articles/{name}")
async def show(name: str, client: str = "somebody"):
    cluster = dsm.open("api")  # each worker joins it
    if cluster.cache("requests", max_bytes="16M").add(client, ttl=60) > ALLOWED:
        raise HTTPException(429, "too many requests")
    return {**await article(name), "visits": cluster.default.add("visits")}


def status_of(client):
    try:
        with urlopen(f"http://127.0.0.1:{PORT}/articles/tea?client={client}") as answer:
            assert json.load(answer)["euro"] == 7
            return answer.status
    except URLError as error:
        return getattr(error, "code", None)  # None: it does not listen yet


if __name__ == "__main__":
    here = ["--app-dir", str(Path(__file__).parent)]
    words = ["api:app", "--workers", "4", "--port", str(PORT), "--log-level", "error", *here]
    with dsm.open("api") as cluster:
        server = subprocess.Popen([sys.executable, "-m", "uvicorn", *words])
        while status_of("bob") is None and server.poll() is None:
            time.sleep(0.1)
        print(dict(Counter(status_of("ada") for _ in range(100))))
        print(f"visits: {cluster['visits']}, queries: {cluster['queries']}")
        server.terminate()
        server.wait()
