# A container with Docker's default /dev/shm and seccomp filter, and without an init process, keeps
# its data and survives OOM kills. Its image is empty, and the guest's /usr is mounted into it.
. ./shop.bash

install_shop() {
  tar -c -C / bin lib lib64 etc/passwd etc/group --no-recursion tmp | docker import - empty
  docker create --name shop --memory $LIMIT --stop-timeout 90 --network host -e GUNICORN_CMD_ARGS \
    -v /usr:/usr:ro -v /srv/shop:/srv/shop:ro -v /var/lib/shop:/var/lib/shop -w /srv/shop/current \
    --log-driver journald empty /usr/bin/gunicorn --workers 2 --bind 127.0.0.1:8000 app:app
}
control_shop() { docker "$1" shop >/dev/null; }
print_main_pid() { docker inspect -f '{{.State.Pid}}' shop; }

test_shop

strace -f -qq -e trace=sched_setattr -o /run/calls -p "$(print_main_pid)" &
eventually grep -q "TracerPid:.$!" "/proc/$(print_main_pid)/status"
kill -TTIN "$(print_main_pid)"  # gunicorn adds a worker
eventually grep -q '= 0$' /run/calls
kill $!
echo "ok: the hints for the scheduler stay in use under Docker's filter"

echo 1 >"$(find_cgroup)/memory.oom.group"  # as Kubernetes does
expect "memory_limit prevents a kill of the group" MemoryError request exhaust-limited
request exhaust-pool 2>/dev/null || true
expect "one worker's OOM kill ends the group" 137 timeout 240 docker wait shop
control_shop start
expect_orders "the saved data survives that" 200
