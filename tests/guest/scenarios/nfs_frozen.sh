# Jobs on two hosts share frozen files through NFS 3 and 4, with and without locks.
# Two mounts stand for the hosts. NFS 4 has no option against locks, so the script makes them fail.
. ./checks.bash
id batch &>/dev/null || useradd --create-home --uid 2000 batch
for setting in 3,lock 3,nolock 4,lock 4,failing; do
  for host in one two; do
    mount_nfs "/mnt/$setting/$host" "vers=${setting/failing/lock}"
  done
  echo "NFS $setting"
  as_user python3 nfs_frozen.py "/mnt/$setting" "${setting#*,}" "$@"
done
