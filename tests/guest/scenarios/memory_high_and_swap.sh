# Caches evict at MemoryHigh unless the unit can swap. Swap does not extend MemoryMax.
. ./memory.bash
check "a cache evicts" MemoryHigh=100M "fill_cache 300 300" "size > 40 && size < 80"
check "a cache yields to a region" MemoryHigh=100M "fill_cache 60 60 0 55" "size >= 0 && size < 30"
check "other writes succeed" MemoryHigh=100M "fill_cache 0 1 0 82" "size == 0" MemoryHigh
add_swap
check "a cache is swapped out" MemoryHigh=100M "fill_cache 130 140" "size == 130"
check "a cache evicts if swap is forbidden" "MemoryHigh=100M MemorySwapMax=0" "fill_cache 130" \
  "size > 20 && size < 27"
check "a cache evicts when swap is used up" "MemoryHigh=100M MemorySwapMax=40M" "fill_cache 200 200" \
  "size > 80 && size < 130"
check_hard_limit
