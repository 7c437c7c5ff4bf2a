# Assertions for the scenarios. A scenario that sources this file stops at its first failed command.
set -Eeuo pipefail
trap 'echo "FAILED: ${BASH_SOURCE[0]}:$LINENO: $BASH_COMMAND" >&2' ERR
describe_guest() {
  journalctl -b -q -n 60 --no-pager
  ps -N --ppid 2 -ww -o pid,ppid,stat,etimes,times,args # without the kernel's threads
}
trap '[ $? = 0 ] || describe_guest' EXIT

# expect DESCRIPTION OUTPUT COMMAND...: the command must succeed and print that output.
expect() {
  local output
  output=$("${@:3}")
  [ "$output" = "$2" ] || { echo "FAILED: $1: expected '$2', got '$output'"; exit 1; }
  echo "ok: $1"
}

# eventually COMMAND...: repeats the command until it succeeds.
eventually() {
  local deadline=$((SECONDS + 240))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < deadline)) || { echo "FAILED: timed out: $*"; exit 1; }
    sleep 1
  done
}
