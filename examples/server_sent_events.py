"""Stream the events of a job to a browser, which resumes after a lost connection.

`app` is an ordinary ASGI application that `uvicorn --workers 4 server_sent_events:app` can serve.
Any process may put the events, and any worker may stream them. Each event has the number of its
message as its id, which the browser sends back in the header Last-Event-ID when it reconnects.
A service passes `data_dir` to `open`, so that no id is used again after a reboot.
"""

import socket
import threading
from typing import Annotated
from urllib.request import Request, urlopen

import uvicorn
from fastapi import FastAPI, Header
from fastapi.responses import StreamingResponse

import dsm_native as dsm

cluster = dsm.open("jobs")
app = FastAPI()


def events_of(job, after=None):
    return cluster.channel(f"job:{job}", history=1000, ttl=600, after=after)


async def stream(reader):
    while True:
        try:
            event = await reader.get_async()
        except dsm.MessagesLostError as error:  # the client was away for more than the history
            yield f"event: gap\ndata: {error.lost}\n\n"
            continue
        yield f"id: {reader.position}\ndata: {event}\n\n"
        if event == "done":
            return


@app.get("/jobs/{job}/events")
async def follow(job: int, last_event_id: Annotated[int, Header(ge=0)] = 0):
    try:
        reader = events_of(job, after=last_event_id)
    except dsm.UsageError:  # the id is from a channel that has expired, or from before a reboot
        reader = events_of(job, after=0)
    return StreamingResponse(stream(reader), media_type="text/event-stream")


def read_events(address, last_id, count):
    """Act as a browser whose connection breaks after `count` events."""
    events = []
    with urlopen(Request(address, headers={"Last-Event-ID": str(last_id)})) as response:
        while len(events) < count:
            field, _, value = response.readline().decode().strip().partition(": ")
            if field == "id":
                last_id = int(value)
            elif field == "data":
                events.append(value)
    return events, last_id


if __name__ == "__main__":
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(app, log_level="error"))
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        address = f"http://127.0.0.1:{listener.getsockname()[1]}/jobs/7/events"
        job = events_of(7)
        for event in ("25%", "50%"):
            job.put(event)
        events, last_id = read_events(address, 0, 2)
        print("first connection:", events)
        for event in ("75%", "done"):  # while no client is connected
            job.put(event)
        print(f"resumed after event {last_id}:", read_events(address, last_id, 2)[0])
        job.delete()
        server.should_exit = True
        thread.join()
