"""An ending actor finalizes its object and completes its files, or a warning names them."""

import pytest
from processes import run

PROGRAM = """
import atexit, gzip, logging.handlers, os, re, sys, threading, time, zipfile
import dsm_native as dsm
from dsm_native._native.lifetime import limits

def set_limits():
    limits.BUSY_S, limits.EXIT_S = {limits}

class Footer:
    def __init__(self, file):
        self.file = file
    def __del__(self):
        self.file.write("end")

class Writer:
    def start(self):
        set_limits()
        {start}
    def hold_gil(self):
        dsm.current()["is busy"] = True
        re.match("(a+)+b", "a" * 99)

set_limits()
with {cluster} as cluster:
    writer = cluster.actor(Writer)
    writer.start().result()
    {end}
print({read})
"""
ENDINGS = {
    "owner": {},
    "stop_actor": {"end": "cluster.stop_actor(writer)"},
    "last client": {"cluster": "dsm.open(sys.argv[1])"},
}
GZIP = "Writer.file = gzip.open('rows', 'wt'); self.file.write('row')"


@pytest.fixture
def run_writer(tmp_path, name):
    def run_program(start, **parts):
        defaults = {"cluster": "dsm.Cluster(1)", "end": "", "limits": (30, 30)}
        defaults["read"] = "gzip.open('rows', 'rt').read()"
        done = run(PROGRAM.format(start=start, **defaults | parts), name, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip(), done.stderr

    return run_program


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ending", ENDINGS)
def test_nested_files_and_archives_in_a_cycle_are_completed(run_writer, ending):
    start = f"""{GZIP}; self.cycle = self
        self.files = [open('plain', 'w')]; self.files[0].write('plain')
        Writer.zip = zipfile.ZipFile('zip', 'w'); Writer.zip.writestr('a', 'zip')"""
    read = "gzip.open('rows').read(), open('plain').read(), zipfile.ZipFile('zip').read('a')"
    assert run_writer(start, read=read, **ENDINGS[ending]) == ("b'row' plain b'zip'", "")


def test_exit_handlers_and_logs_write_before_an_archive_is_closed(run_writer):
    start = f"""{GZIP}; atexit.register(self.file.write, ' handler')
        handler = logging.handlers.MemoryHandler(9, target=logging.StreamHandler(self.file))
        logging.root.addHandler(handler); logging.warning(' log')"""
    assert run_writer(start) == ("row handler log", "")


def test_log_handler_that_only_the_object_holds_is_flushed(run_writer):
    start = """self.handler = logging.handlers.MemoryHandler(9, 99, logging.FileHandler('rows'))
        self.handler.handle(logging.makeLogRecord({'msg': 'row', 'levelno': 10}))"""
    assert run_writer(start, read="open('rows').read()") == ("row", "")


def test_actor_without_files_gets_no_warning_if_its_interpreter_is_slow_to_exit(run_writer):
    start = """sys.modules['slow'] = slow = type(sys)('slow')
        exec('import time\\nclass Heap:\\n __del__ = lambda _: time.sleep(999)', vars(slow))
        slow.heap = slow.Heap()"""
    wait = """from dsm_native._tasks.residents import exits
    def read_state(pid, read=exits._read_state):
        limits.EXIT_S = 0 if (state := read(pid)) == exits.FINISHED else 30
        return state
    exits._read_state = read_state"""
    assert run_writer(start, end=wait, read="") == ("", "")


def test_idle_actor_has_more_time_than_a_busy_one(run_writer):
    start = f"{GZIP}; atexit.register(time.sleep, 2.5)"
    assert run_writer(start, limits=(2, 30)) == ("row", "")


@pytest.mark.parametrize("ending", ["owner", "stop_actor"])
def test_finalizer_in_a_cycle_runs_before_its_file_closes(run_writer, ending):
    start = f"{GZIP}; self.footer, self.cycle = Footer(self.file), self"
    assert run_writer(start, **ENDINGS[ending]) == ("rowend", "")


@pytest.mark.parametrize(
    "source",
    [
        "class Footer:\n def __del__(self): file.write('end'); file.close()\nfooter = Footer()",
        "def sink():\n try: yield\n finally: file.write('end'); file.close()\nnext(one := sink())",
    ],
)
def test_archive_stays_open_for_the_finalizer_of_a_module(run_writer, tmp_path, source):
    (tmp_path / "report.py").write_text(source)
    # The second reference keeps the file out of the collection that finalizes the module.
    assert (
        run_writer(f"{GZIP}; import report; report.file = limits.file = self.file")[0] == "rowend"
    )


@pytest.mark.parametrize("holder", ["Writer", "self"])
def test_subclass_of_a_text_file_is_flushed_before_its_archive_closes(run_writer, holder):
    start = f"""import io
        class Text(io.TextIOWrapper): pass
        {holder}.file = Text(gzip.open('rows', 'wb')); self.cycle = self; self.file.write('row')"""
    assert run_writer(start) == ("row", "")


def test_text_reaches_an_archive_on_a_pipe(run_writer):
    start = "Writer.file = gzip.open('pipe', 'wt'); self.file.write('row')"
    reader = "open(os.mkfifo('pipe') or os.open('pipe', os.O_NONBLOCK), 'rb') as pipe"
    parts = {"cluster": f"{reader}, dsm.Cluster(1)", "read": "text"}
    end = "cluster.close(); text = gzip.decompress(pipe.read())"
    assert run_writer(start, end=end, **parts) == ("b'row'", "")


def test_actor_with_an_open_file_has_time_for_the_exit_handlers_of_c(run_writer):
    start = """import ctypes; libc = ctypes.CDLL(None); libc.fopen.restype = ctypes.c_void_p
        libc.fputs(b'row', ctypes.c_void_p(libc.fopen(b'rows', b'w+')))
        libc['__cxa_atexit'](libc.sleep, 3, None)"""
    assert run_writer(start, limits=(2, 30), read="open('rows').read()") == ("row", "")


def test_end_of_the_cluster_runs_the_finalizers_of_libraries_and_of_the_program(run_writer):
    start = """import shelve
        self.shelf = shelve.open('shelf', writeback=True)
        self.shelf['rows'] = []; self.shelf['rows'].append(1)
        self.footer = Footer(sys.stdout)"""
    assert run_writer(start, read="__import__('shelve').open('shelf')['rows']") == ("end[1]", "")


def test_thread_that_waits_for_the_stop_does_not_prevent_the_exit(run_writer):
    start = f"""{GZIP}; self.footer, shared = Footer(self.file), dsm.current()
        def wait():
            while not shared.closed: time.sleep(0.01)
        threading.Thread(target=wait).start()"""
    assert run_writer(start, limits=(2, 30)) == ("rowend", "")


def test_finalizer_that_calls_an_ended_actor_gets_an_error(run_writer):
    start = """other = dsm.current().actor(dict, name='other')
        def call(_):
            try:
                while True: other.copy().result()
            except dsm.ClosedError: print(dsm.current().closed)
        Writer.__del__ = call"""
    assert run_writer(start, read="") == ("False", "")


@pytest.mark.parametrize("site", ["", "import multiprocessing.util"])
def test_finalizer_in_a_cycle_can_use_the_cluster_at_stop_actor(run_writer, tmp_path, site):
    (tmp_path / "sitecustomize.py").write_text(site)
    cluster = "sys.path.insert(0, os.getcwd()) or dsm.Cluster(1)"
    start = "self.cycle = self; Writer.__del__ = lambda _: print(dsm.current()['a'])"
    end = "cluster['a'] = 'shared'; cluster.stop_actor(writer)"
    assert run_writer(start, cluster=cluster, end=end, read="") == ("shared", "")


def test_object_in_a_cycle_outlives_the_exit_handlers(run_writer):
    start = """import weakref; self.cycle, self.text, proxy = self, 'alive', weakref.proxy(self)
        atexit.register(lambda: print(proxy.text))"""
    assert run_writer(start, read="", **ENDINGS["stop_actor"]) == ("alive", "")


@pytest.mark.parametrize("ending", ["owner", "stop_actor"])
def test_log_handler_is_flushed_and_closed_once(run_writer, ending):
    start = """class Report(logging.Handler):
            flush, close = lambda _: print('flush'), lambda _: print('close')
        self.cycle, self.handler = self, Report()"""
    assert run_writer(start, read="", **ENDINGS[ending]) == ("flush\nclose", "")


def test_many_archives_are_completed(run_writer):
    start = f"{GZIP}; Writer.more = [gzip.open(str(number), 'wt') for number in range(100)]"
    assert run_writer(start) == ("row", "")


def test_database_and_unrelated_finalizers_get_no_warning(run_writer):
    start = """import asyncio, fcntl, os, sqlite3, subprocess
        fcntl.flock(os.open('lock', os.O_WRONLY | os.O_CREAT), fcntl.LOCK_EX)
        Writer.db, Writer.log = sqlite3.connect('db'), open('log', 'w')
        Writer.loop, Writer.child = asyncio.new_event_loop(), subprocess.Popen('true')"""
    assert run_writer(start, read="") == ("", "")


def test_later_output_does_not_overwrite_that_of_a_finalizer_in_a_file(tmp_path):
    parts = {"cluster": "dsm.Cluster(1)", "end": "", "limits": (30, 30), "read": "'later'"}
    parts["start"] = "Writer.__del__ = lambda _: print('actor')"
    redirect = "import os; os.dup2(os.open('log', os.O_WRONLY | os.O_CREAT), 1)"
    run(redirect + PROGRAM.format(**parts), cwd=tmp_path)
    assert (tmp_path / "log").read_text().split() == ["actor", "later"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("start", "end", "limits", "cause"),
    [
        ("atexit.register(time.sleep, 999)", "", (2, 2), "ran out of time"),
        ("threading.Timer(999, int).start()", "", (0.5, 999), "still runs"),
        (
            "",
            "busy = writer.hold_gil()\n    while 'is busy' not in cluster: pass\n"
            "    cluster._close(waits=False)",
            (0.5, 999),
            "still runs",
        ),
    ],
)
def test_kill_of_a_late_actor_names_its_files(run_writer, start, end, limits, cause):
    start = f"{GZIP}; import node_limits; node_limits.await_last_words(); {start}"
    _, log = run_writer(start, end=end, limits=limits, read="")
    assert cause in log
    assert "/rows')" in log
