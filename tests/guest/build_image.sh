#!/bin/bash
# Usage: build_image.sh DIRECTORY
#
# Builds the disk, kernel and initrd of a Debian guest with systemd, Docker, Slurm and NFS.
# It needs root on Debian.
# The image holds none of our code. It mounts its second disk at /job and runs /job/start.
set -euo pipefail
mkdir -p "$1"
cd "$1"
rm -rf --one-file-system root root.img partial.img

# The guest gets the host's release, package sources and proxy.
apt-get indextargets --format 'deb $(REPO_URI) $(RELEASE) main' 'Origin: Debian' | sort -u |
  mmdebstrap --mode=unshare --variant=apt --dpkgopt=force-unsafe-io \
    --aptopt="$(apt-config dump Acquire::http Acquire::https; echo 'Acquire::Retries "3";')" \
    --include="linux-image-cloud-amd64 zstd systemd-sysv udev dbus libpam-systemd procps" \
    --include="python3 gunicorn docker.io apparmor curl strace" \
    --include="slurmctld slurmd nfs-kernel-server iproute2 python3-tqdm" \
    "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$PWD/root" -

mkdir -p root/job root/etc/docker
cat >root/etc/systemd/system/job.service <<'END'
[Unit]
Wants=multi-user.target
After=multi-user.target
FailureAction=poweroff-immediate
[Service]
ExecStartPre=mount -o ro /dev/vdb /job
ExecStart=bash /job/start
OOMPolicy=continue
END
echo '{"bridge": "none", "iptables": false}' >root/etc/docker/daemon.json
echo guest >root/etc/hostname
echo '127.0.0.1 localhost guest' >root/etc/hosts
rm -f root/etc/{resolv.conf,apt/sources.list,apt/apt.conf.d/99mmdebstrap}
# A boot starts no services. Docker starts at the first use of its socket.
rm -f root/etc/systemd/system/{multi-user,timers,sysinit,remote-fs}.target.wants/*

cp root/boot/vmlinuz-* vmlinuz
cp root/boot/initrd.img-* initrd.img
mke2fs -q -t ext4 -d root partial.img 12G
rm -rf --one-file-system root
mv partial.img root.img
