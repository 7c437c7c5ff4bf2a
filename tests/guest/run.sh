#!/bin/bash
# Usage: run.sh SCRIPT [ARGUMENT...]
#
# Runs SCRIPT as root in an emulated guest without a network, and exits with its status.
#
# Each run gets a fresh disk. SCRIPT starts in a copy of its directory, and finds the project's
# examples and docs in /job. If it calls `next-boot` or `power-cut`, it runs again after the next
# boot, with $BOOT one higher. A power cut loses the guest's page cache, but no write that has
# reached the virtual disk. SCRIPT can also call the functions of services.bash.
#
#   GUEST_PYTHON  The guest gets the dsm_native that this Python imports (.venv/bin/python).
#   GUEST_IMAGE   The directory of build_image.sh (build/guest)
#   CPUS, MEMORY  The size of the guest (1, 2G). A line "# cpus: ..." in SCRIPT changes the default.
#   KERNEL_ARGS   More arguments for the kernel. A line "# kernel: ..." in SCRIPT also adds some.
#   BOOT_LIMIT_S  The guest is stopped if one boot lasts longer (1200).
set -euo pipefail
[ -f "${1:-}" ] || { sed -n '2,/^set/s/^# \?//p' "$0" >&2; exit 2; }
here=$(dirname "$(realpath "$0")")
python=${GUEST_PYTHON:-$here/../../.venv/bin/python}
image=$(realpath -e "${GUEST_IMAGE:-$here/../../build/guest}")
kernel_args="root=/dev/vda rw quiet panic=-1 console=ttyS0 systemd.unit=job.service"
# These only make the emulation faster.
kernel_args+=" no_timer_check mitigations=off norandmaps cryptomgr.notests systemd.mask=getty.target"
kernel_args+=" $(sed -n 's/^# kernel: //p' "$1") ${KERNEL_ARGS:-}"
CPUS=${CPUS:-$(sed -n 's/^# cpus: //p' "$1")}
scratch=$(mktemp -d "$image/run.XXXX")
qemu=
trap '[ -z "$qemu" ] || { kill $qemu; wait $qemu; } || true; rm -rf "$scratch"' EXIT

create_disks() {
  local job=$scratch/job
  mkdir "$job"
  "$python" -I "$here/copy_packages.py" "$job/packages"
  cp -aL "$(dirname "$1")/." "$job/scripts"
  cp -a "$here"/../../{examples,docs} "$job"
  cp "$here/start.sh" "$job/start"
  cp "$here/services.bash" "$job"
  printf '%q ' bash "$(basename "$1")" "${@:2}" >"$job/command"
  chmod -R a+rX "$job"
  mke2fs -q -t ext4 -O ^has_journal -d "$job" "$scratch/job.img" 2G >/dev/null
  qemu-img create -q -f qcow2 -F raw -b "$image/root.img" "$scratch/root.qcow2"
}

start_guest() {
  exec timeout --foreground "${BOOT_LIMIT_S:-1200}" qemu-system-x86_64 -accel tcg,tb-size=256 \
    -cpu Nehalem -smp "${CPUS:-1}" -m "${MEMORY:-2G}" -nodefaults -nic none -display none \
    -no-reboot -device virtio-rng-pci -serial "file:$scratch/console.log" -serial stdio \
    -drive "file=$scratch/root.qcow2,if=virtio,cache=unsafe" \
    -drive "file=$scratch/job.img,if=virtio,format=raw,readonly=on" \
    -kernel "$image/vmlinuz" -initrd "$image/initrd.img" \
    -append "$kernel_args systemd.setenv=BOOT=$1" </dev/null 2>"$scratch/qemu.log"
}

create_disks "$@"
for ((boot = 1; ; boot++)); do
  exec 3< <(start_guest $boot)
  qemu=$! boots_again=false
  while IFS= read -r line <&3; do
    case $line in
      "@exit "*) exit "${line#* }" ;;
      @next-boot) boots_again=true ;;
      *) printf '%s\n' "$line" ;;
    esac
  done
  wait $qemu || boots_again=false
  qemu=
  $boots_again && continue
  echo "the guest stopped before $1 had finished" >&2
  tail -n 30 "$scratch"/*.log >&2
  exit 125
done
