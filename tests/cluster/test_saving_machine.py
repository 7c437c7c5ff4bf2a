"""Nothing saved is lost among openers, users, directories, signals, full disks and reboots."""

import pytest
from processes import ROOT
from test_user_change import run_as_root

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 8))]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", SEEDS)
def test_service_retains_every_saved_order(seed):
    run_as_root(f"""
sys.path += {[f"{ROOT}/tests", f"{ROOT}/tests/cluster"]}
from saving_machine import run_machine
run_machine({seed}, rounds={1 if seed < 2 else 3})
""")


def test_root_yields_to_the_user_of_the_directory():
    run_as_root("""
import logging, pytest
logging.getLogger("dsm_native").addHandler(logging.NullHandler())
folder = os.environ["TMPDIR"] + "/state"
os.mkdir(folder)
os.chown(folder, USER, USER)
call = f"dsm.open('shop', stripes=16, data_dir={folder!r}, linger=%s)"

def order_as_user(linger=0):
    source = f"import dsm_native as dsm; print({call % linger}.default.add('orders'))"
    return int(subprocess.check_output([sys.executable, "-c", source], user=USER))

with eval(call % 0) as cluster:
    cluster["orders"] = 10
with eval(call % 0) as cluster:
    assert order_as_user() == 11
    cluster["orders"] = -1
assert order_as_user(linger=600) == 12
with pytest.raises(dsm.UsageError, match="sudo -u"):
    eval(call % 0)
subprocess.run([sys.executable, "-m", "dsm_native", "stop", "shop"], user=USER, check=True)
""")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_orders", [0, 1], ids=["empty", "saved"])
def test_user_starts_and_saves_after_any_step_of_roots_save(first_orders):
    run_as_root(f"""
sys.path.append("{ROOT}/tests")
from processes import eventually
from dsm_native._store.checkpoints import timer
folder = os.environ["TMPDIR"] + "/state"
os.mkdir(folder)
os.chown(folder, USER, USER)
call = "dsm.open('shop', stripes=16, linger=0, checkpoint_interval=600, data_dir=%r)"

def order_as_user(folder):
    source = "import logging, dsm_native as dsm; logging.disable(); "  # a manifest may be missing
    source += f"print({{call % folder}}.default.add('orders'))"
    number = int(subprocess.check_output([sys.executable, "-c", source], user=USER))
    eventually(lambda: USER not in dict(files()), "the user's cluster has ended")
    return number

def copy_before(function):
    def wrapper(*arguments, **options):
        copies.append(f"{{folder}}-{{len(copies)}}")
        subprocess.run(["cp", "-a", folder, copies[-1]], check=True)
        return function(*arguments, **options)
    return wrapper

for _ in range({first_orders}):
    order_as_user(folder)
copies, originals = [], {{name: getattr(os, name) for name in ("fchown", "fsync", "rename")}}
with eval(call % folder) as cluster:
    cluster["orders"] = 10
    vars(os).update({{name: copy_before(one) for name, one in originals.items()}})
    timer.save(cluster._handle, folder + "/shop", restores=True)
    vars(os).update(originals)
numbers = [order_as_user(copy) for copy in copies]
assert numbers == sorted(numbers) and set(numbers) == {{{first_orders} + 1, 11}}, numbers
assert [order_as_user(copy) - 1 for copy in copies] == numbers
""")


def test_user_gets_the_checkpoints_that_root_has_set_aside():
    run_as_root("""
import logging, pathlib
logging.getLogger("dsm_native").addHandler(logging.NullHandler())
folder = pathlib.Path(os.environ["TMPDIR"], "state")
folder.mkdir()
os.chown(folder, USER, USER)
for restore in True, False:
    with dsm.open(
        "shop", stripes=16, linger=0, checkpoint_interval=600, checkpoint_path=folder,
        restore=restore,
    ) as cluster:
        cluster["orders"] = 1
assert list(folder.glob("set-aside/*/*.json"))
assert {file.stat().st_uid for file in folder.rglob("*")} == {USER}
""")


@pytest.mark.parametrize("step", ["writing", "write_generation"])
def test_root_yields_to_a_user_that_starts_during_its_save(step):
    run_as_root(f"""
import logging, pathlib
from dsm_native._store.checkpoints import timer
logging.disable()
folder = pathlib.Path(os.environ["TMPDIR"], "state")
folder.mkdir()
os.chown(folder, USER, USER)
call = f"dsm.open('shop', stripes=16, linger=600, checkpoint_interval=600, data_dir='{{folder}}')"
original = timer.{step}

def start_user_first(*arguments):
    timer.{step} = original
    source = f"import os, dsm_native as dsm; {{call}}['orders'] = 1; os.kill(os.getpid(), 9)"
    subprocess.run([sys.executable, "-c", source], user=USER)
    return original(*arguments)

with eval(call) as cluster:
    cluster["root"] = 1
    timer.{step} = start_user_first
    timer.save(cluster._handle, f"{{folder}}/shop", restores=True)
    (folder / "shop/clusters/shop@root/lock").write_text("shop\\n")  # as if the user had opened it
    os.chown(folder / "shop/clusters/shop@root/lock", USER, USER)
for user in USER, 0:
    command = [sys.executable, "-m", "dsm_native", "stop", "shop"]
    subprocess.run(command, user=user, check=True, capture_output=True)
for path, key in ("shop", "orders"), ("shop/clusters/shop@root", "root"):
    with dsm.restore(folder / path, nodes=1) as restored:
        assert list(restored.default) == [key]
assert (folder / "shop/clusters").stat().st_uid == USER
assert not (folder / "shop/set-aside").exists()
""")
