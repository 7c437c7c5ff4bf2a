"""The top level of a guarded script, which each worker of a `Pool` runs once unless it is a fork.

A script is guarded if it creates its pools while an `if __name__ == "__main__":` block is running.
A worker runs such a script as `__mp_main__`, as a spawned child of `multiprocessing` does. Nodes of
other clusters never run a script, and no worker runs one whose top level holds shared data.
"""

from __future__ import annotations

import ast
import contextlib
import fcntl
import multiprocessing
import os
import stat
import sys
import threading
import tokenize
from collections.abc import Iterator
from functools import lru_cache
from importlib.util import spec_from_file_location
from types import CodeType, FrameType, ModuleType
from typing import Any, NamedTuple

from dsm_native import attached
from dsm_native._lifetime.proc import list_numbers
from dsm_native._native import upstream
from dsm_native.regions.region import Region
from dsm_native.shipping import definitions, script

_Spans = list[range]  # line numbers
_Files = set[tuple[int, int]]  # device and inode

_unguarded = False  # whether the script has created a pool outside a guard


class GuardedScript:
    """The source of the running script, and the definitions that a worker gets by running it."""

    def __init__(self, file: str, main: ModuleType, analysis: _Analysis) -> None:
        self.file, self.source, self.names = file, analysis.source, analysis.names
        self._used_names = analysis.used
        self.package = vars(main).get("__package__")  # pdb sets none
        self.module = getattr(vars(main).get("__spec__"), "name", None)  # after `python -m`
        self.output_files = _find_output_files()
        self.reseeds = False  # whether a worker undoes a seed that the top level sets

    def list_used_names(self) -> frozenset[str]:
        """Return the names that occur in the script's functions, methods and lambdas."""
        return self._used_names

    def run(self) -> None:
        """Run the top level in this worker, unless it has run already."""
        if script.top_level is not None:
            return
        module, main = ModuleType("__mp_main__"), sys.modules["__main__"]
        module.__file__, module.__package__ = self.file, self.package
        if self.module is not None:
            module.__spec__ = spec_from_file_location(self.module, self.file)
        method = multiprocessing.get_start_method(allow_none=True)
        multiprocessing.set_start_method(None, force=True)  # the script may set it again
        definitions.adopt_top_level(module)
        try:
            with _restoring_directory(), _not_truncating(self.output_files):
                exec(compile(self.source, self.file, "exec", dont_inherit=True), vars(module))
        except BaseException:
            sys.modules.update(__main__=main, __mp_main__=main)
            script.top_level = None
            raise
        finally:
            if method is not None:
                multiprocessing.set_start_method(method, force=True)


def _find_output_files() -> _Files:
    """Return the files that this process has open for writing, except streams and segments."""
    files: _Files = set()
    for descriptor in list_numbers("self/fd"):
        with contextlib.suppress(OSError):  # it has been closed
            info = os.fstat(descriptor)
            if (
                descriptor > 2
                and stat.S_ISREG(info.st_mode)
                and info.st_nlink
                and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY
                and not os.readlink(f"/proc/self/fd/{descriptor}").startswith("/dev/shm/dsm-")
            ):
                files.add((info.st_dev, info.st_ino))
    return files


@contextlib.contextmanager
def _not_truncating(files: _Files) -> Iterator[None]:
    """Make `open(path, "w")` in the block keep the contents of files that the parent writes."""
    if not files:
        yield
        return
    protected = set(files)

    def open_descriptor(path: Any, flags: int) -> int:
        with contextlib.suppress(OSError):
            info = os.stat(path)
            if (info.st_dev, info.st_ino) in protected:
                flags &= ~os.O_TRUNC
        return os.open(path, flags, 0o666)

    try:
        with upstream.opening_with(open_descriptor):
            yield
    finally:
        protected.clear()  # libraries may have retained the replacement


@contextlib.contextmanager
def _restoring_directory() -> Iterator[None]:
    """Undo `os.chdir` in the block. The worker's directory already includes the parent's calls."""
    descriptor = os.open("/proc/self/cwd", os.O_PATH)
    try:
        yield
    finally:
        with contextlib.suppress(PermissionError):  # an inherited directory may be inaccessible
            os.fchdir(descriptor)
        os.close(descriptor)


def find_guarded_script() -> GuardedScript | None:
    """Return the running script if its main guard is executing, and None otherwise."""
    global _unguarded
    main = sys.modules["__main__"]
    file, spec = vars(main).get("__file__"), vars(main).get("__spec__")
    frame = _find_top_frame(main)
    # A package's __main__.py needs no guard, so `multiprocessing` does not run it either.
    if _unguarded or not file or frame is None or (spec and spec.name.endswith("__main__")):
        return None
    try:
        analysis = _analyze(frame.f_code)
    except (OSError, SyntaxError, ValueError):  # standard input, an archive or a deleted file
        return None
    if not any(frame.f_lineno in lines for lines in analysis.guards):
        _unguarded = True
        return None
    if any(_is_shared_data(vars(main).get(name)) for name in analysis.names):
        return None  # repeating the top level could overwrite live data
    return GuardedScript(frame.f_code.co_filename, main, analysis)


def find_unrecognized_guard() -> str:
    """Return the file and line of a test for `__main__` that is not a known guard, or ""."""
    frame = _find_top_frame(sys.modules["__main__"])
    if frame is not None and _unguarded:
        with contextlib.suppress(OSError, SyntaxError, ValueError):
            if line := _analyze(frame.f_code).unrecognized:
                return f"{frame.f_code.co_filename}:{line}"
    return ""


def _is_shared_data(value: object) -> bool:
    """Return whether the value is a cluster, or a region, cache, array or queue of one."""
    if any(value is cluster for cluster in attached.clusters()):
        return True
    queues = upstream.find_imported("dsm_native.sync.queues")
    if queues and issubclass(type(value), queues.Queue):
        # Each process that runs `Manager()` gets a private cluster of its own.
        return not value.__reduce__()[1][0].endswith(attached.PRIVATE)
    arrays = upstream.find_imported("dsm_native.arrays.array")
    return issubclass(type(value), (Region, arrays.Array) if arrays else Region)


def _find_top_frame(main: ModuleType) -> FrameType | None:
    """Return the frame of the script's top level. That of pdb has the same globals."""
    frames, frame = [], upstream.read_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        if frame.f_globals is vars(main) and frame.f_code.co_name == "<module>":
            frames.append(frame)
        frame = frame.f_back
    in_file = [each for each in frames if each.f_code.co_filename == vars(main).get("__file__")]
    return (in_file or frames)[-1] if frames else None


class _Analysis(NamedTuple):
    source: str
    guards: _Spans
    names: frozenset[str]  # those that only the top level binds
    used: frozenset[str]  # those that occur in functions
    unrecognized: int  # the line of another test for `__main__`, or 0


@lru_cache(maxsize=1)
def _analyze(code: CodeType) -> _Analysis:
    """Read the source of a top level. A debugger may restart the script after an edit."""
    file = code.co_filename
    with tokenize.open(file) as stream:
        source = stream.read()
    tree = ast.parse(source, file)
    statements = list(_walk_scope(tree))
    blocks = [block for node in statements if (block := _guarded_block(node))]
    guards = [range(block[0].lineno, (block[-1].end_lineno or 0) + 1) for block in blocks]
    outside: set[str] = set()
    nodes = list(ast.walk(tree))
    rebound = {name for node in nodes if type(node) is ast.Global for name in node.names}
    for node in statements:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            name = node.name
        elif isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            name = node.id
        elif isinstance(node, ast.alias):
            name = (node.asname or node.name).partition(".")[0]
        else:
            continue
        # A worker also runs the lines after the guard, which the script itself has yet to reach.
        is_early = bool(guards) and not any(node.lineno in lines for lines in guards)
        (outside if is_early and node.lineno < guards[-1].start else rebound).add(name)
    functions = [node for node in nodes if isinstance(node, _FUNCTIONS)]
    used = {part.id for node in functions for part in ast.walk(node) if type(part) is ast.Name}
    tests = [node.test for node in statements if type(node) is ast.If and _guarded_block(node)]
    known = {part for test in tests for part in ast.walk(test)}
    others = [
        node.lineno
        for node in nodes
        if type(node) is ast.Constant and node.value in _GUARD_WORDS and node not in known
    ]
    return _Analysis(
        source, guards, frozenset(outside - rebound), frozenset(used), min(others or [0])
    )


def _walk_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes of one scope, without the bodies of functions and classes."""
    for child in ast.iter_child_nodes(node):
        yield child
        if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield from _walk_scope(child)


def _guarded_block(node: ast.AST) -> list[ast.stmt]:
    """Return the statements of an `if` that run in `__main__` and not in a worker."""
    if not isinstance(node, ast.If):
        return []
    test = node.test
    is_and = isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And)
    for term in test.values if is_and else [test]:  # type: ignore[attr-defined]
        text = ast.unparse(term)
        if text in _IS_MAIN:
            return node.body
        if text in _IS_NOT_MAIN and not is_and:
            return node.orelse
    return []


_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_GUARD_WORDS = ("__main__", "__mp_main__", "MainProcess")
_IS_MAIN = {
    "__name__ == '__main__'",
    "'__main__' == __name__",
    "__name__ in '__main__'",
    "__name__ in ('__main__',)",
    "__name__ in ['__main__']",
    "__name__ in {'__main__'}",
}
_IS_NOT_MAIN = {"__name__ != '__main__'", "'__main__' != __name__"}
