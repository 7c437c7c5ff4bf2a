# examples/shop.service with a memory limit keeps its data and survives OOM kills.
. ./shop.bash

install_shop() {
  useradd --system shop
  install -D /usr/bin/gunicorn /srv/shop/.venv/bin/gunicorn
  cp /job/examples/shop.service /etc/systemd/system
  mkdir /etc/systemd/system/shop.service.d
  cat >/etc/systemd/system/shop.service.d/guest.conf <<END
[Service]
MemoryMax=$LIMIT
Environment="GUNICORN_CMD_ARGS=$GUNICORN_CMD_ARGS"
END
}
control_shop() { systemctl "$1" shop; }
print_main_pid() { systemctl show -P MainPID shop; }

test_shop
control_shop stop
expect "the unit stops in time" success systemctl show -P Result shop
