# Functions that start Slurm and NFS in the guest. Every scenario inherits them.

# Starts Slurm with the guest as its only node, and creates the ordinary user `batch`.
start_slurm() {
  ! systemctl -q is-active slurmd || return 0
  id batch &>/dev/null || useradd --create-home --uid 2000 batch
  ip address add 127.0.0.2/8 dev lo # with only 127.0.0.1, Slurm resolves no address
  local settings=(
    ClusterName=guest "SlurmctldHost=guest(127.0.0.1)" SlurmUser=slurm
    StateSaveLocation=/var/lib/slurm/slurmctld SlurmdSpoolDir=/var/lib/slurm/slurmd
    # A job gets its own CPUs and memory limit, and its end kills all of its processes.
    ProctrackType=proctrack/cgroup TaskPlugin=task/cgroup,task/affinity
    SelectType=select/cons_tres SelectTypeParameters=CR_Core_Memory DefMemPerCPU=300
    # The emulation is slow.
    SchedulerParameters=batch_sched_delay=0 MessageTimeout=90
    "$(slurmd -C | grep ^NodeName) NodeAddr=127.0.0.1"
    "PartitionName=all Nodes=ALL Default=YES"
  )
  printf '%s\n' "${settings[@]}" >/etc/slurm/slurm.conf
  printf '%s=yes\n' Constrain{Cores,RAMSpace,SwapSpace} >/etc/slurm/cgroup.conf
  local unit
  for unit in munge slurmctld slurmd; do systemctl start $unit || return; done
  while [ "$(sinfo --noheader --format=%t)" != idle ]; do sleep 1; done
}

as_user() { # COMMAND...
  setpriv --reuid=batch --regid=batch --init-groups env HOME=/home/batch USER=batch "$@"
}

# Mounts the guest's own export. Each mount has separate caches, so it stands for one host.
mount_nfs() { # PATH OPTIONS
  if ! systemctl -q is-active nfs-server; then
    install -d -m 777 /srv/nfs
    echo '/srv/nfs 127.0.0.1(rw,no_root_squash,no_subtree_check)' >/etc/exports
    printf '%s\n' '[nfsd]' grace-time=10 >/etc/nfs.conf
    systemctl start rpc-statd nfs-server || return
  fi
  mountpoint -q "$1" || mount --mkdir -t nfs -o "nosharecache,$2" 127.0.0.1:/srv/nfs "$1"
}

export -f start_slurm as_user mount_nfs
