# Jobs on two hosts share frozen files through NFS 3 and 4, with and without locks.
# Two mounts stand for the hosts. NFS 4 has no option against locks, so the script makes them fail.
. ./checks.bash
id batch &>/dev/null || useradd --create-home --uid 2000 batch
for setting in 3,lock 3,nolock 4,lock 4,failing; do
  options=vers=${setting/failing/lock}
  # Two mounts of one minor version would be one client, whose delegations the server never recalls.
  mount_nfs "/mnt/$setting/one" "${options/=4/=4.1}"
  mount_nfs "/mnt/$setting/two" "${options/=4/=4.2}"
  echo "NFS $setting"
  as_user python3 nfs_frozen.py "/mnt/$setting" "${setting#*,}" "$@"
done
