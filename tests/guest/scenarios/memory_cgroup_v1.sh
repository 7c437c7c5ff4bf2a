# The memory limit of cgroup version 1, without and with swap.
# kernel: systemd.unified_cgroup_hierarchy=0
. ./memory.bash
[ -d /sys/fs/cgroup/memory ] || exit
check_hard_limit
check "a first run is silent" MemoryMax=128M "add_orders 60" "size == 60"
check "a restart that hides data warns" MemoryMax=128M "add_orders 60" "size == 120" "after a reboot"
lose_data
add_swap
check_hard_limit
