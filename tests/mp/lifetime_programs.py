"""Generates the programs of programs.py that drop, pass, nest and fork proxies.

After each step, every process uses all its proxies, so the output shows an object that was freed
too early. The generator knows which objects no process can reach, and the program waits until they
are freed. The standard library frees some reachable objects, so there the program retains all.
"""

DEFINITIONS = """
import gc, os, time, warnings
warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)  # its text has the pid
IS_OURS, HELD, KEYS, PEERS = mp.__name__ == "dsm_native.mp", {}, {}, {}
USES = {
    "list": lambda p: (p.append("x" * 300), len(p)),
    "dict": lambda p: (p.update({len(p): "x" * 3000}), len(p)),
    "Namespace": lambda p: (setattr(p, "n", p.n + 1), p.n),
    "Value": lambda p: (p.set(p.value + 1), p.value),
    "Array": lambda p: (p.__setitem__(0, p[0] + 1), p[0]),
    "Queue": lambda p: (p.put(0), p.qsize()),
    "Event": lambda p: (p.is_set(), p.set()),
    "Semaphore": lambda p: (p.acquire(False), p.release()),
}
def create(name, proxy):
    HELD[name] = proxy
    if IS_OURS: KEYS[name] = {proxy._hold.claim.key, proxy._owner.hold.claim.key}
    else: RETAINED.append(proxy)
def use_all(): return {name: USES[name.split()[0]](HELD[name]) for name in sorted(HELD)}
def adopt(proxies): HELD.update(proxies)
def adopt_beside(proxies, item): adopt(proxies)
def take(name): return HELD.pop(name)
def discard(name, is_in_cycle=False):
    garbage = [take(name)]
    if is_in_cycle: garbage.append(garbage)
    del garbage
    if is_in_cycle: gc.collect()
def await_true(condition):
    deadline = time.monotonic() + 30
    while IS_OURS and not condition():
        if time.monotonic() > deadline: return False
        time.sleep(0.001)
        # Without the GIL, an object from an idle thread dies only in the next collection.
        if "t" in sys.abiflags: gc.collect()
    return True
def drop(name, is_in_cycle):
    claim = HELD[name]._hold.claim if IS_OURS else None
    discard(name, is_in_cycle)
    return await_true(lambda: claim.holders is None)  # a pool's thread may still be ending a call
def are_freed(shelf, names):
    sys.modules["dsm_native._managers.owned.holds"].collect()
    keys = set().union(*map(KEYS.get, names)) - {shelf._owner.hold.claim.key}
    return not any(key in shelf._owner.holders._region or key[1] in shelf._region for key in keys)
def obey(connection, proxies):
    if proxies is not HELD:
        adopt(proxies)
        proxies.clear()
    while command := connection.recv(): connection.send(attempt(lambda: eval(command)))
def start_peer(name, context):
    own_end, other_end = mp.Pipe()
    if context:
        process = context.Process(target=obey, args=(other_end, HELD))
        process.start()
        PEERS[name] = own_end, process.join
    elif pid := os.fork(): PEERS[name] = own_end, lambda: os.waitpid(pid, 0)
    else:
        obey(other_end, HELD)
        os._exit(0)
def ask(name, command):
    PEERS[name][0].send(command)
    return PEERS[name][0].recv()
def stop_peer(name, command):
    connection, join = PEERS.pop(name)
    connection.send(command)
    join()
"""
KINDS = [
    "list()", "list(range(600))", "dict()", "Namespace(n=0)", "Value('i', 0)", "Array('i', [0])",
    "Queue()", "Event()", "Semaphore(2)",
]  # fmt: skip
POOL_CALLS = [
    "pool.apply(adopt, [{}])", "pool.map(adopt, [{}] * 3, 1)", "pool.starmap(adopt, [[{}]])",
    "list(pool.imap(adopt, iter([{}])))", "pool.apply_async(adopt, (), dict(proxies={})).get()",
    "pool.map(functools.partial(adopt_beside, {}), range(3))",
]  # fmt: skip
EXECUTOR_CALLS = ["pool.submit(adopt, {}).result()", "list(pool.map(adopt, [{}] * 2))"]
EXITS = ["", "os._exit(0)", "os.kill(os.getpid(), 9)"]


class Model:
    """The holders of each object. A step returns its code, or None if it is not possible now."""

    def __init__(self, choose, method):
        self.choose, self.method, self.is_pool = choose, method, choose([True, True, False])
        self.names, self.parent, self.worker, self.shelf = set(), set(), set(), set()
        self.peers = {}
        # A forked child also inherits the variables of other threads, which it cannot drop.
        self.inherited = {}

    def pick(self, names):
        return self.choose(sorted(names)) if names else None

    def call(self, function, *args):
        if self.is_pool:
            return f"pool.apply({function}, {args})"
        return f"pool.submit({function}, *{args}).result()"

    def create(self):
        kind, manager = self.choose(KINDS), self.choose(["manager"] * 3 + ["context.Manager()"])
        self.names.add(name := f"{kind.partition('(')[0]} {len(self.names)}")
        self.parent.add(name)
        return f"create({name!r}, {manager}.{kind})"

    def drop(self, name=None):
        if name := name or self.pick(self.parent):
            self.parent.remove(name)
            return f"drop({name!r}, {self.choose([False, False, True])})"
        return None

    def pass_to_worker(self):
        if name := self.pick(self.parent):
            self.worker.add(name)
            call = self.choose(POOL_CALLS if self.is_pool else EXECUTOR_CALLS)
            return call.format(f"{{{name!r}: HELD[{name!r}]}}")
        return None

    def take_from_worker(self):
        if name := self.pick(self.worker):
            self.worker.remove(name)
            if self.choose([True, False]):
                return self.call("discard", name)
            self.parent.add(name)
            return f"adopt({{{name!r}: {self.call('take', name)}}})"
        return None

    def initialize_pool(self):
        return "inside(other := context.Pool(2, adopt, [HELD]), lambda: other.apply(use_all))"

    def nest(self):
        if name := self.pick(self.parent):
            self.shelf.add(name)
            return f"shelf.update({{{name!r}: [HELD[{name!r}]]}})"
        return None

    def take_from_shelf(self):
        if name := self.pick(self.shelf):
            self.parent.add(name)
            return f"adopt({{{name!r}: shelf[{name!r}][0]}})"
        return None

    def start_peer(self):
        if peer := self.pick({"a", "b"} - {*self.peers}):
            context = self.choose(["context", "context", "None"])
            self.peers[peer] = {*self.parent}
            if context == "None" or self.method == "fork":
                self.inherited[peer] = {*self.parent}
            return f"start_peer({peer!r}, {context}), {self.drop()}"  # before the child has started
        return None

    def drop_in_peer(self):
        if (peer := self.pick(self.peers)) and (name := self.pick(self.peers[peer])):
            self.peers[peer].remove(name)
            return f"ask({peer!r}, {f'discard({name!r})'!r})"
        return None

    def stop_peer(self):
        if peer := self.pick(self.peers):
            del self.peers[peer]
            self.inherited.pop(peer, None)
            return f"stop_peer({peer!r}, {self.choose(EXITS)!r})"
        return None

    def check(self):
        """Return the lines that use each reachable object, and wait for the end of the others."""
        holders = self.parent, self.worker, self.shelf, *self.peers.values()
        unreachable = sorted(self.names.difference(*holders, *self.inherited.values()))
        uses = [self.call("use_all"), *(f"ask({peer!r}, 'use_all()')" for peer in self.peers)]
        return [
            f"show(lambda: await_true(lambda: are_freed(shelf, {unreachable})))",
            f"show(lambda: (use_all(), {', '.join(uses)}))",
        ]


def generate_lines(choose, method):
    """Return the lines of a main block."""
    model = Model(choose, method)
    pool = "context.Pool(1)" if model.is_pool else "ProcessPoolExecutor(1, context)"
    setup = [f"pool = {pool}; {model.call('int')}", "manager = context.Manager()"]
    lines = [f"context = mp.get_context({method!r})", *choose([setup, setup[::-1]])]
    lines += ["shelf = manager.dict()"]
    steps = [model.create, model.drop, model.pass_to_worker, model.take_from_worker] * 3
    steps += [model.start_peer, model.drop_in_peer, model.stop_peer] * 2
    steps += [model.nest, model.take_from_shelf, model.initialize_pool]
    for step in [model.create, *(choose(steps) for _ in range(30 if method == "fork" else 15))]:
        if code := step():
            lines += [f"show(lambda: ({code}))", *model.check()]
    while code := model.stop_peer() or model.take_from_worker() or model.drop():
        lines += [f"show(lambda: {code})"]
    ending = "pool.close(); pool.join()" if model.is_pool else "pool.shutdown()"
    return [*lines, *model.check(), ending]
