# Every part works in a unit that is hardened as `systemd-analyze security` advises.
# Its filter kills for a refused system call.
. ./checks.bash

run_hardened() {
  systemd-run -qPG --wait -p DynamicUser=yes -p CapabilityBoundingSet= -p PrivateDevices=yes \
    -p ProtectProc=invisible -p ProtectKernelTunables=yes -p ProtectControlGroups=yes \
    -p RestrictNamespaces=yes -p RestrictRealtime=yes -p RestrictAddressFamilies=AF_UNIX \
    -p MemoryDenyWriteExecute=yes -p LockPersonality=yes -p SystemCallArchitectures=native \
    -p SystemCallFilter=@system-service -p "SystemCallFilter=~@privileged @resources" "$@"
}

# Records each process that dies with a core dump, as systemd-coredump would.
mkdir /run/dumps
echo '|/usr/bin/touch /run/dumps/%e' >/proc/sys/kernel/core_pattern
echo 16 >/proc/sys/kernel/core_pipe_limit

expect "a program without arrays needs no further call" 1 run_hardened python3 -c '
import dsm_native as dsm
print(dsm.open("plain", data_dir="/tmp/data").submit(abs, -1).result())'

tour=(-p SystemCallFilter=mbind python3 "$PWD/sandbox_tour.py")  # for the OpenBLAS of numpy
run_hardened "${tour[@]}"
run_hardened -p ProcSubset=pid "${tour[@]}" tasks manager
run_hardened nice true || true
eventually test -e /run/dumps/nice
expect "the filter killed nice, and no process of ours dumped core" nice ls /run/dumps
