# Runs in the guest at each boot. It installs the packages, and runs the script of run.sh.
# The second serial port carries the script's output, and the lines with "@" that run.sh obeys.
exec >/dev/ttyS1 2>&1
stty -F /dev/ttyS1 raw -echo

add_command() {
  printf '#!%s\n%s\n' "$2" "$3" >"/usr/local/bin/$1"
  chmod +x "/usr/local/bin/$1"
}

mount --bind /job/packages /usr/local/lib/python3*/dist-packages
if [ "$BOOT" = 1 ]; then
  # stty returns once the port has sent its output.
  announce='printf "\n@next-boot\n" >/dev/ttyS1; stty -F /dev/ttyS1 raw'
  add_command next-boot /bin/sh "$announce; systemctl reboot; sleep inf"
  add_command power-cut /bin/sh "$announce; echo b >/proc/sysrq-trigger"  # resets without a sync
  add_command dsm /usr/bin/python3 'from dsm_native.cli import main; raise SystemExit(main())'
  cp -a /job/scripts /scripts
  sync
fi
. /job/services.bash
cd /scripts && bash /job/command
printf '\n@exit %d\n' $?
sleep inf
