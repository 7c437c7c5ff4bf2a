"""Identifies the code and the data behind a stored result, for `memoize` and `open_frozen`.

Whatever a function reaches by name counts by its value, and the program's functions and classes by
their code. A library's definitions count by their names. A doubt may cost a computation, but must
never give an old result.
"""

from __future__ import annotations

import builtins
import functools
import os
import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from posix import urandom
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from dsm_native._base.installed import is_installed
from dsm_native._values.fingerprints.accesses import (
    FREE,
    GLOBAL,
    IMPORTED,
    LOCAL,
    Import,
    Path,
    scan_accesses,
)
from dsm_native._values.fingerprints.bytecode import hash_text, summarize
from dsm_native._values.fingerprints.changes import PASSED, Watch
from dsm_native._values.fingerprints.contents import Contents, State
from dsm_native._values.fingerprints.paths import (
    LOCATIONS,
    Found,
    Paths,
    format_steps,
    is_definition,
)
from dsm_native._values.fingerprints.program import (
    ABSENT,
    LITERALS,
    Program,
    find_package,
    find_release,
    is_current_app,
    is_generated,
    is_global_generator,
    is_lazy_settings,
    is_type_expression,
    name_in_package,
    read_attributes,
)

_FIELD_TABLES = "_fields", "_field_defaults", "__struct_defaults__", "_member_map_", "model_config"
_BOOKKEEPING = {"_abc_impl", "_field_defaults", "_is_protocol", "_is_runtime_protocol"}
_METHODS = property, classmethod, staticmethod, functools.cached_property
_NAME_MAX = 200  # methods may follow a long chain of objects
_WHOLE: list[Path] = [()]


class Fingerprint:
    """The hash of some callables and of all that they reach. Creating one never raises.

    Args:
        roots: The callables. The packages that define them count as the program's own, except for
            a release from an index, which counts by its version.
        package: The only installed package that counts so, in place of those.
        may_skip: Passed to the `Watch`.

    Attributes:
        digest: The hash.
        watch: Notices later changes.
        labeled: A label for the log with the description of each variable and definition.
        codes: Likewise with each code object.
        source_files: The files whose source stands for loaded code that may be older.
    """

    def __init__(self, *roots: Any, package: str | None = None, may_skip: bool = False) -> None:
        packages = map(find_package, roots) if package is None else [package]
        releases = {it: find_release(it) for it in packages if not is_installed(it, None)}
        self._program = Program({name for name, version in releases.items() if version is None})
        self._releases = [*filter(None, releases.values())]
        self._contents = Contents(self._program)
        self.watch = Watch(self._contents, roots[0] if roots else None, may_skip)
        self._paths = Paths(self._program, self.watch)
        self._walk(roots)
        if self.watch.recall_earlier():
            self._walk(roots)
        self.watch.end_walk()
        self.digest = self.hash_with(lambda code: summarize(code).digest)

    def hash_with(self, hash_code: Callable[[CodeType], int]) -> int:
        """Return the digest for a hash of code objects."""
        descriptions = [it for _, it in self.labeled]
        codes = [hash_code(it) for _, it in self.codes]
        return hash_text(ascii((descriptions, codes, self._releases)))

    def _walk(self, roots: tuple[Any, ...]) -> None:
        self.labeled: list[tuple[str, Any]] = []
        self.source_files: dict[str, None] = {}
        self.codes: list[tuple[str, CodeType]] = []
        self._numbers: dict[Any, int] = {}  # of the visits, by the identities of their objects
        self._visits: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._functions: list[FunctionType] = []
        self._classes: list[type] = []
        self._names: set[str] = set()  # that the functions use
        self._generators: dict[int, tuple[str, Any]] = {}  # the global ones, with their labels
        self._seeded: set[str] = set()  # the packages whose generator the code seeds itself
        for root in roots:
            self._add_paths("an argument of the function", "", root, _WHOLE)
        done = 0
        while done < len(self._visits):
            visit, arguments = self._visits[done]
            self.labeled.append(("", done := done + 1))
            try:
                visit(*arguments)
            except Exception:  # so the result serves no other call
                self.labeled.append(("a definition that cannot be read", urandom(8)))
            if done == len(self._visits):
                self._add_extras()
        self._visits.clear()
        self._paths.watch_attributes(self._names)

    def _refer(self, visit: Callable[..., None], *objects: Any, label: Any = ()) -> int:
        """Return the number of a visit, which takes place later and only once."""
        if (key := (visit.__name__, *map(id, objects))) not in self._numbers:
            self._numbers[key] = len(self._visits)
            self._visits.append((visit, (*objects, *label)))
        return self._numbers[key]

    # ---- values ---------------------------------------------------------------------------------

    def _describe(self, value: Any, use: int = PASSED, is_ordered: bool = True) -> Any:
        """Describe an object in full. A missing one and a live one give None."""
        if value is ABSENT:
            return None
        if type(value) is State:
            state = value
        elif type(value) in LITERALS or type(value) is bytes or is_definition(value):
            state = self._contents.hash(value, {})
        else:
            state = self.watch.hash(value, use, is_ordered)
        numbers = [self._refer(self._visit_definition, it) for it in state.definitions]
        return state.digest and (state.digest, numbers)

    def _describe_once(self, value: Any) -> Any:
        """Describe an object that only this walk has created."""
        return self._describe(self._contents.hash(value, {}))

    def _add_paths(
        self, noun: str, name: str, root: Any, reads: Iterable[Path], writes: Collection[Path] = ()
    ) -> None:
        for steps, found in self._paths.follow(root, reads, writes):
            self._add_found(noun, name + format_steps(steps), found)

    def _add_found(self, noun: str, name: str, found: Found) -> None:
        label, value = f"{noun} `{name}`" if name else noun, found.value
        for module in "random", "numpy.random":
            if value is read_attributes(sys.modules.get(module)).get("seed", object()):
                self._seeded.add(module.partition(".")[0])
        if found.is_of_library and is_definition(value):  # the code has its name
            return
        if type(value) in (MethodType, BuiltinFunctionType) and is_global_generator(value.__self__):
            generator = getattr(value.__self__, "_bit_generator", value.__self__)
            self._generators[id(generator)] = label, generator
            self.labeled.append((label, (name, value.__name__)))
            return
        whole = None if found.use is None else self._describe(value, found.use, found.is_ordered)
        methods = [
            self._refer(self._visit_method, *it, label=(noun, name[-_NAME_MAX:]))
            for it in found.methods
        ]
        if whole or methods:
            self.labeled.append((label, (name, whole, methods)))

    def _add_name(self, noun: str, holder: Any, owner: Any, name: str, prefix: str = "") -> None:
        """Add a variable in full."""
        self._add_paths(noun, prefix + name, self.watch.read(holder, owner, name), _WHOLE)

    def _add_extras(self) -> None:
        """Add the named attributes of functions, the subclasses and the global generators."""
        for function in self._functions:
            for name in sorted(self._names.intersection(attributes := vars(function))):
                if not name.startswith("__"):
                    self._refer(self._visit_attribute, function, attributes, sys.intern(name))
        for kind in self._classes if "__subclasses__" in self._names else ():
            own: Iterable[type] = filter(self._program.is_own_class, type.__subclasses__(kind))
            for subclass in sorted(own, key=lambda it: it.__qualname__):
                self._refer(self._visit_definition, subclass)
        for label, generator in self._generators.values():
            if name_in_package(type(generator))[0] not in self._seeded:
                self.labeled.append((label, self._describe(generator)))
        self._generators.clear()

    def _visit_attribute(self, function: FunctionType, attributes: Any, name: str) -> None:
        self.labeled.append(("", self._refer(self._visit_definition, function)))
        self._add_name("the attribute", function, attributes, name, f"{function.__name__}.")

    # ---- definitions ----------------------------------------------------------------------------

    def _visit_definition(self, definition: Any) -> None:
        if type(definition) is FunctionType:
            self._visit_function(definition)
        elif issubclass(type(definition), type):
            self._visit_class(definition)
        else:
            for name, value in sorted((names := read_attributes(definition)).copy().items()):
                is_special = name.startswith("__") and name != "__getattr__"
                if not (is_special or issubclass(type(value), ModuleType)):
                    self._add_name("the global", definition, names, name)

    def _visit_method(self, method: FunctionType, instance: Any, noun: str, name: str) -> None:
        code = method.__code__
        accesses, variable = scan_accesses(code), (LOCAL, code.co_varnames[0])
        self.labeled.append(("", (type(instance).__name__, self._describe(method))))
        paths = accesses.reads.get(variable, ()), accesses.writes.get(variable, ())
        self._add_paths(noun, name, instance, *paths)

    def _visit_function(self, function: FunctionType) -> None:
        code, names, watch = function.__code__, function.__globals__, self.watch
        accesses, label = scan_accesses(code), f"the function `{function.__qualname__}`"
        self._functions.append(function)
        self._names |= accesses.names
        watch.functions[function] = code
        watch.assigned |= accesses.assigned
        self._add_code(label, function.__name__, code)
        defaults = dict(enumerate(function.__defaults__ or ())) | (function.__kwdefaults__ or {})
        for name, default in defaults.items():
            self.labeled.append((label, (name, self._describe(default))))
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        for variable in sorted(accesses.reads.keys() | accesses.writes.keys()):
            scope, name = variable
            paths = accesses.reads.get(variable, ()), accesses.writes.get(variable, ())
            if scope == IMPORTED:
                self._add_import(function, name, *paths)
            elif scope == FREE and name != "__class__":  # which `super()` needs
                self._add_paths("the variable", name, watch.read(None, cells[name], name), *paths)
            elif (
                scope == GLOBAL
                and name not in LOCATIONS
                and (name in names or name not in vars(builtins))
            ):
                self._add_paths("the global", name, watch.read(None, names, name), *paths)

    def _add_code(self, label: str, name: str, code: CodeType) -> None:
        self.labeled.append((label, name))
        self.codes.append((label, code))

    def _add_import(
        self, function: FunctionType, statement: Import, reads: Any, writes: Any
    ) -> None:
        from dsm_native._values.fingerprints import late_imports

        package = function.__globals__.get("__package__") or ""
        name = late_imports.name_bound_module(statement, package)
        if late_imports.import_own_module(self._program, statement, function.__globals__):
            module = self.watch.read(None, sys.modules, name)
            self._add_paths("the global", name, module, reads, writes)
            return
        for module, path, code in late_imports.list_sources(self._program, statement, package):
            self._add_code(f"a module that `{function.__qualname__}` imports", module, code)
            if module in sys.modules:
                self.source_files[path] = None
        # Of a library, only the settings count, because only some processes may have loaded it.
        module = sys.modules.get(name)
        settings = [it for it in reads if _leads_to_settings(module, it)]
        if settings and not self._program.is_own_namespace(read_attributes(module)):
            self._add_paths("the global", name, module, settings)

    def _visit_class(self, kind: type) -> None:
        names, label = vars(kind).copy(), f"the class `{kind.__qualname__}`"
        self._classes.append(kind)
        self.labeled.append(
            (label, self._describe_once((kind.__name__, type(kind), kind.__bases__)))
        )
        has_source = self._program.is_built_by_library(kind) and self._add_body(label, kind)
        if not has_source:
            self.labeled.append((label, self._describe_once(_list_fields(kind))))
        for name, value in sorted(names.items()):
            function = value.__func__ if type(value) in (classmethod, staticmethod) else value
            if name[:1] == name[-1:] == "_" and not self._is_own_special(function):
                continue
            if name in names.get("_member_map_", ()) or name in _BOOKKEEPING or name in LOCATIONS:
                continue
            if not has_source or self._is_written_by_program(name, value):
                self._add_name("the attribute", kind, kind, name, f"{kind.__name__}.")

    def _add_body(self, label: str, kind: type) -> bool:
        """Add a class that a library has built. Return whether its source has all of it."""
        from dsm_native._values.fingerprints import built_classes

        names = read_attributes(sys.modules.get(kind.__module__))
        source, words = built_classes.read_source(kind, names.get("__file__")), set[str]()
        has_body = source and kind.__name__ in source.chains and "<" not in kind.__qualname__
        if not has_body:
            self.labeled.append(
                (label, self._describe_once(built_classes.list_loaded_fields(kind)))
            )
        if source is not None:
            self.labeled.append((label, source.digest))
            self.source_files[names["__file__"]] = None
            words = source.words.get(kind.__name__, words)
            chains = source.chains.get(kind.__name__, set())
            chains = chains | {(it,) for it in words if issubclass(type(names.get(it)), type)}
            for name, *steps in sorted(it for it in chains if it[0] in names):
                if name not in LOCATIONS:
                    self._add_paths(
                        "the global", name, self.watch.read(None, names, name), [(*steps,)]
                    )
        related = filter(self._program.is_own_class, built_classes.list_related(kind, words))
        self.labeled.append((label, self._describe_once([*related])))
        return bool(has_body)

    def _is_written_by_program(self, name: str, value: Any) -> bool:
        """Return False for an attribute that a library may add to its class at any time."""
        if type(value) is FunctionType:
            return not value.__code__.co_filename.startswith("<")
        if issubclass(type(value), tuple | list | dict | set | frozenset):
            return not name.startswith("_")
        package = name_in_package(type(value))[0]
        if package in sys.stdlib_module_names or package == "numpy" or is_definition(value):
            return not name.startswith("_") or type(value) in (*LITERALS, *_METHODS)
        functions = (
            it for it in read_attributes(value).copy().values() if type(it) is FunctionType
        )
        is_wrapper = any(self._program.is_own_namespace(it.__globals__) for it in functions)
        is_own = self._program.is_own_class(type(value))
        return is_wrapper or is_own or "__wrapped__" in dir(type(value))

    def _is_own_special(self, value: Any) -> bool:
        """Each version of Python adds other special attributes to a class."""
        if type(value) is not FunctionType:
            return type(value) is str or "__wrapped__" in read_attributes(value)
        if value.__name__ == "__annotate__" or is_generated(value):
            return False
        if self._program.is_own_namespace(value.__globals__):
            return True
        return self._is_own_special(vars(value).get("__wrapped__"))


def _leads_to_settings(value: Any, steps: Path) -> bool:
    for step in steps:
        if not issubclass(type(value), ModuleType):
            break
        value = read_attributes(value).get(step)
    is_of_process = value is os.environ or value is os.getenv or value is sys.argv
    return is_of_process or is_lazy_settings(type(value)) or is_current_app(value)


def _list_fields(kind: type) -> list[Any]:
    """Return the members of an enum, or the fields of a record with their types and defaults."""
    names = vars(kind)
    fields = [names.get(name) for name in (*_FIELD_TABLES, "__dataclass_fields__")]
    with suppress(NameError):  # Python 3.14 evaluates annotations here
        if names.keys() & {"__annotations__", "__annotate_func__"}:
            fields += [(name, _list_types(it)) for name, it in kind.__annotations__.items()]
    return fields


def _list_types(annotation: Any) -> Any:
    """Leave out the class of a union, which differs between the versions of Python."""
    if not is_type_expression(annotation):
        return annotation
    origin = getattr(annotation, "__origin__", None)
    outer = [origin] if isinstance(origin, type) and origin.__module__ != "typing" else []
    return [
        *outer,
        *map(_list_types, annotation.__args__),
        *getattr(annotation, "__metadata__", ()),
    ]
