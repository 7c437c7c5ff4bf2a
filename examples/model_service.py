"""A web service with one copy of a model for all workers, and jobs that outlive their worker.

`app` is an ordinary WSGI application that `gunicorn -w 4 model_service:app` can serve. Here each
request gets a new worker process, which is killed as soon as it has answered.
"""

import os
import signal
import socket
import time
from urllib.request import urlopen
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

import dsm_native as dsm


class Sentiment:
    def __init__(self):
        dsm.current().default.add("models loaded")
        self.weights = {"good": 1, "great": 2, "bad": -1}  # stands for gigabytes

    def score(self, text):
        return sum(self.weights.get(word, 0) for word in text.split("+"))


def report(model, texts):
    time.sleep(0.3)  # a slow query
    return sum(future.result() for future in [model.score(text) for text in texts])


def app(environ, start_response):
    cluster = dsm.open("reviews", nodes=1)
    model = cluster.actor(Sentiment, name="sentiment", restart=True)  # or find it
    _, action, argument = environ["PATH_INFO"].split("/")
    if action == "score":
        answer = model.score(argument).result()
    elif action == "report":
        answer = cluster.executor(detach=True).submit(report, model, argument.split(",")).id
    else:
        job = cluster.task(argument)
        answer = job.result() if job.done() else "pending"
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [str(answer).encode()]


class Quiet(WSGIRequestHandler):
    def log_message(self, *_):
        pass


def ask_new_worker(path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host, port = listener.getsockname()
        if (pid := os.fork()) == 0:
            server = WSGIServer((host, port), Quiet, bind_and_activate=False)
            server.socket, server.server_name, server.server_port = listener, host, port
            server.setup_environ()
            server.set_app(app)
            server.serve_forever()
    try:
        return urlopen(f"http://{host}:{port}/{path}").read().decode()
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


if __name__ == "__main__":
    with dsm.open("reviews", nodes=1) as cluster:  # it keeps the cluster between the workers
        print("score:", ask_new_worker("score/good+and+great"))
        job_id = ask_new_worker("report/great,bad,great+and+good")
        while (answer := ask_new_worker(f"job/{job_id}")) == "pending":
            time.sleep(0.1)
        print("report of a killed worker:", answer)
        print("models loaded:", cluster["models loaded"])
