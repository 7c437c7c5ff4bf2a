# Takes shop_app.py through a restart, a backup, OOM kills and a power cut.
#
# A scenario defines these functions, and then calls `test_shop`:
#   install_shop    prepares the service, with a memory limit of $LIMIT
#   control_shop    takes start, stop or restart
#   print_main_pid  prints the pid of gunicorn's master
. ./checks.bash
LIMIT=300M
export GUNICORN_CMD_ARGS="--timeout 300 --graceful-timeout 80"  # for the slow emulation

request() { curl -fsS --max-time 300 "http://127.0.0.1:8000/$1"; }
find_cgroup() { echo "/sys/fs/cgroup$(cut -d: -f3 "/proc/$(print_main_pid)/cgroup")"; }
count_oom_kills() { sed -n 's/^oom_kill //p' "$(find_cgroup)/memory.events"; }
back_up() { flock /var/lib/shop/shop/lock tar -cf "$1" -C /var/lib/shop shop; }

# The copy stays in memory, so this check flushes nothing to the disk.
has_saved() {
  local copy
  copy=$(mktemp -d -p /run)
  back_up - | tar -x --no-same-owner -C "$copy" && python3 -c "
import dsm_native as dsm
assert len(dsm.open('shop', data_dir='$copy').region('orders')) == $1"
}

expect_orders() {
  eventually request count
  expect "$1" "$2" request count
}

test_restart() {
  expect "the service stores orders" 100 request add
  control_shop restart
  expect_orders "a restart keeps the last writes" 100
}

# The commands are those of docs/saving.md.
test_backup() {
  back_up /var/backups/shop.tar
  expect "the service continues after a backup" 200 request add
  control_shop stop
  mv /var/lib/shop/shop /var/lib/shop/shop.before
  tar -xf /var/backups/shop.tar -C /var/lib/shop
  dsm verify /var/lib/shop/shop
  control_shop start
  expect_orders "a restore returns to the backup" 100
}

test_oom_kills() {
  local pid
  pid=$(print_main_pid)
  expect "memory_limit raises in the task" MemoryError request exhaust-limited
  expect "memory_limit prevents the OOM kill" 0 count_oom_kills
  expect "a pool survives the OOM kill of its worker" retried request exhaust-pool
  expect "a cluster survives the OOM kill of its node" retried request exhaust-node
  expect "the kernel killed only those two" 2 count_oom_kills
  expect "the service was not restarted" "$pid" print_main_pid
}

# Returns in the second boot.
test_shop() {
  if [ "$BOOT" = 1 ]; then
    install -D shop_app.py /srv/shop/current/app.py
    install shop_tasks.py /srv/shop/current
    install_shop
    sync
    control_shop start
    expect_orders "the first start is empty" 0
    test_restart
    test_backup
    sync
    test_oom_kills
    expect "the service stores more orders" 200 request add
    eventually has_saved 200
    power-cut
  fi
  control_shop start
  expect_orders "a power cut keeps the last periodic checkpoint" 200
}
