# A frozen file of four times a memory limit is built under that limit, and then read completely.
. ./checks.bash

expect "the file is built and read under the limit" "True True" \
  systemd-run --quiet --scope -p MemoryMax=64M -p MemorySwapMax=0 \
  python3 frozen_file_beyond_the_limit.py
