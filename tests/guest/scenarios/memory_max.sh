# Under MemoryMax, data that fits is stored. All else gets an eviction, an error or a warning.
. ./memory.bash
check_hard_limit
check "a manager starts with 85 MiB in use" MemoryMax=128M "use_manager 85 1" "size == 1"
check "a cache reaches its bound" MemoryMax=128M "fill_cache 100 30" "size >= 29"
check "a larger bound leaves space for a request" MemoryMax=128M "fill_cache 100 64 58" "size > 35"
check "the kernel's caches are free" MemoryMax=128M "add_orders_after_files 65" "size == 65"
check "a restart that hides data warns" MemoryMax=128M "add_orders 55" "size == 120" "after a reboot"
lose_memory
saved=$(hash_data)
check "a start names its need" MemoryMax=128M "add_orders 0" "size < 0" "about 1[12]. MiB.*limit, 128 MiB"
[ "$(hash_data)" = "$saved" ] || { echo "FAILED: the directory has changed"; exit 1; }
check "a higher limit loads the data" MemoryMax=220M "add_orders 0" "size == 120"
lose_data
check "small values fill the store" MemoryMax=128M "add_orders_in_steps 200" "size > 4000"
lose_memory
check "their chain of files loads again" MemoryMax=128M "add_orders 0" "size == $size"
lose_data
check "mp.Pool streams large results" MemoryMax=256M "map_results 30 20" "size == 600"
check "dsm.Pool streams large results" MemoryMax=256M "map_results_on_cluster 30 20" "size == 600"
check "its results wait on the disk" MemoryMax=256M "map_results_on_cluster 6 40" "size == 240"
check "so do those of unread futures" MemoryMax=256M "read_futures_late 10 40" "size == 400"
check "a list that fits is collected" MemoryMax=256M "collect_results 5 28" "size == 140"
check "dsm.Pool needs one copy of a result" MemoryMax=256M "map_results_on_cluster 1 140" "size == 140"
check "a list that cannot fit warns" MemoryMax=256M "collect_results 8 40" "size < 0" "copying"
check "mp.Pool warns too" MemoryMax=256M "map_results 1 140" "size < 0" "copying"
