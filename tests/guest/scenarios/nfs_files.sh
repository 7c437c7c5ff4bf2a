# Task data, checkpoints, the channel log and an SQLite store work on NFS.
. ./checks.bash

for options in vers=3,nolock vers=4 vers=3; do
  mount_nfs /mnt/a $options
  mount_nfs /mnt/b $options
  expect "$options: all files work" "done" python3 nfs_files.py /mnt/{a,b}/$options
  umount /mnt/{a,b}
done
has_no_leftovers() { [ -z "$(find /srv/nfs -name '.nfs*' -o -name 'dsm-*')" ]; }
eventually has_no_leftovers
