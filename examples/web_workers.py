"""Share a counter between web workers while some are killed and restarted.

`app` is an ordinary WSGI application that `gunicorn -w 4 web_workers:app` can serve. Here the
parent process acts as gunicorn. It listens, forks the workers and replaces those that die.
"""

import os
import signal
import socket
from urllib.request import urlopen
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

import dsm_native as dsm


def app(environ, start_response):
    cluster = dsm.open("visitors")  # joins it; the first of all workers makes it
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"visitor %d" % cluster.default.add("count")]


class Quiet(WSGIRequestHandler):
    def log_message(self, *_):
        pass


def start_worker(listener):
    pid = os.fork()
    if pid == 0:
        server = WSGIServer(listener.getsockname(), Quiet, bind_and_activate=False)
        server.socket = listener
        server.server_name, server.server_port = listener.getsockname()
        server.setup_environ()
        server.set_app(app)
        server.serve_forever()
    return pid


if __name__ == "__main__":
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)  # several workers wait for the same connection
        workers = [start_worker(listener) for _ in range(4)]
        address = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        for request in range(1, 301):
            answer = urlopen(address).read().decode()
            if request % 100 == 0:
                os.kill(workers[0], signal.SIGKILL)
                os.waitpid(workers.pop(0), 0)
                workers.append(start_worker(listener))
        print(f"300 requests, 3 workers killed; the last answer: {answer}")
        with dsm.open("visitors") as cluster:
            for pid in workers:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            print("all workers exited, and the count is complete:", cluster["count"] == 300)
