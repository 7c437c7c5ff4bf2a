# Task data, checkpoints, the channel log and an SQLite store work on NFS.
. ./checks.bash

# The two mounts are one client of NFS 4, so a write on one would not recall the other's delegation.
echo 0 >/proc/sys/fs/leases-enable

for options in vers=3,nolock vers=4 vers=3; do
  # Cached attributes of files stay stale, however slow the guest is.
  mount_nfs /mnt/a $options,acregmin=60
  mount_nfs /mnt/b $options,acregmin=60
  expect "$options: all files work" "done" python3 nfs_files.py /mnt/{a,b}/$options
  umount /mnt/{a,b}
done
has_no_leftovers() { [ -z "$(find /srv/nfs -name '.nfs*' -o -name 'dsm-*')" ]; }
eventually has_no_leftovers
