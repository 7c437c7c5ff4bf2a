# Runs memory_programs.py in a unit with memory limits. A failed check fails the script at its end.
failures=0
trap 'exit $((failures || $?))' EXIT

# check DESCRIPTION PROPERTIES PROGRAM CONDITION [MESSAGE]
# The arithmetic CONDITION gets the printed number as `size`, which is -1 if the unit has failed.
# Exactly one line of standard error must match MESSAGE. Without it, there must be no line.
check() {
  local verdict=ok
  size=$(systemd-run -qdPG -u limited -p RuntimeMaxSec=200 $(printf -- '-p %s ' $2) --wait \
    python3 memory_programs.py $3 2>errors </dev/null) || size=-1
  if ! (($4)) || [ "$(grep -c "${5:-}" errors)" != $(($# - 4)) ]; then
    verdict=FAILED failures=$((failures + 1))
  fi
  echo "$verdict: $1 ($size)"
  tail -5 errors
}

lose_memory() { rm -f /dev/shm/*limited*; }
lose_data() { lose_memory && rm -rf /var/tmp/data; }
hash_data() { find /var/tmp/data -type f -exec md5sum {} + | sort; }

add_swap() {
  fallocate -l 500M /var/tmp/swap && chmod 600 /var/tmp/swap && mkswap -q /var/tmp/swap &&
    swapon /var/tmp/swap || exit
}

# The checks that hold for both versions of cgroups, with and without swap.
check_hard_limit() {
  check "a manager starts with 70 MiB in use" MemoryMax=128M "use_manager 70 200" "size >= 10 && size < 50" "is full"
  check "a cache without a bound takes a quarter" MemoryMax=128M "fill_cache 200 0 55" "size > 25 && size < 35"
  check "a full store refuses writes" MemoryMax=128M "add_orders 200" "size > 65 && size < 100"
  lose_memory
  check "a full store loads again" MemoryMax=128M "add_orders 0" "size == $size"
  lose_data
}
