# shellcheck shell=bash
# Follows "Servers" and "Backups with systemd" of the guide with one node. This runs at each of three boots.

CONFIG=/etc/ostraka/node.toml
FOLLOWED=/var/lib/ostraka-backup-follow
eval "$(block 'ostraka init' | grep ^export)"
export OSTRAKA_TIMEOUT=120 SYSTEMD_PAGER=

has() { [ "$(systemctl show "$1" --property "${2%%=*}")" = "$2" ]; }
has_logged() { journalctl --unit "$1" --invocation 0 --grep "$2" --quiet; }
has_ever_logged() { journalctl --unit "$1" --grep "$2" --quiet; }
is_listening() { (: </dev/tcp/db1/9401); }
has_value() { eventually is_listening && [ "$(ostraka get shop/key)" = "$1" ]; }
set_data_dir() { sed -i "s,^data_dir = .*,data_dir = \"$1\"," $CONFIG; }
set_variables() { printf '[Service]\nEnvironment=%s\n' "${*:2}" | systemctl edit --stdin --drop-in "${2%%=*}" "$1"; }

install_and_form() {
  systemctl --version
  eval "$(block 'certs certs --cluster' | sed -E 's/ --node n[23]=db[23]//g')"
  eval "$(block 'scp certs/n1' | sed 's/^scp/cp/; s/root@db1://')"
  guide $'enable --now ostraka\n'
  guide 'node.toml --check'
  eventually is_listening
  guide 'ostraka init'
}

add_the_users() {
  guide 'user add shop'
}

restart_after_a_crash() {
  ostraka put shop/key before-crash
  systemctl kill --signal KILL ostraka
  eventually has ostraka NRestarts=1
  has_value before-crash
}

back_up_and_upload() {
  guide 'nologin ostraka-backup'
  install --directory --owner=ostraka-backup /srv/remote
  printf '[disk]\ntype = local\n' | install --owner=ostraka-backup --mode=0400 /dev/stdin /etc/ostraka-backup/rclone.conf
  set_variables ostraka-backup OSTRAKA_ENDPOINTS=db1:7401 OSTRAKA_TIMEOUT=120 BACKUP_REMOTE=disk:/srv/remote BACKUPS_KEPT=1
  guide 'enable --now ostraka-backup.timer'
  cmp /var/lib/ostraka-backup/*.db /srv/remote/*.db
}

back_up_continuously() {
  set_variables ostraka-backup-follow OSTRAKA_ENDPOINTS=db1:7401 OSTRAKA_TIMEOUT=120
  guide 'enable --now ostraka-backup-follow'
  eventually has_logged ostraka-backup-follow 'started .*[.]db'
  ostraka put shop/key before-reboot
  eventually grep -rq before-reboot $FOLLOWED
}

start_after_a_reboot() {
  has_value before-reboot
  journalctl --boot -1 --unit ostraka --grep 'Deactivated successfully'
}

catch_up_on_a_missed_backup() {
  eventually has_logged ostraka-backup 'Finished|Failed to start'
  has ostraka-backup Result=success
  [ "$(find /srv/remote -name '*.db' -newer /srv/boots | wc -l)" = 1 ]
  [ "$(find /var/lib/ostraka-backup -name '*.db' | wc -l)" = 1 ]
}

continue_the_backup() {
  ostraka put shop/key after-reboot
  eventually grep -rq after-reboot $FOLLOWED
  systemctl disable --now ostraka-backup-follow
  has ostraka-backup-follow Result=success
}

stop_gracefully() {
  systemctl stop ostraka
  has ostraka Result=success
  has ostraka ExecMainStatus=0
}

stay_stopped_with_an_invalid_setting() {
  set_data_dir ''
  systemctl restart ostraka
  eventually has ostraka ActiveState=failed
  has ostraka ExecMainStatus=2
}

reject_a_directory_that_systemd_would_delete() {
  set_data_dir /var/tmp/ostraka
  systemctl restart ostraka
  eventually has_ever_logged ostraka 'cannot create /var/tmp/ostraka'
}

use_another_data_directory() {
  systemctl stop ostraka
  mkdir /nvme
  mv /var/lib/ostraka /nvme/
  set_data_dir /nvme/ostraka
  systemctl start ostraka
  has_value after-reboot
  sync
  ostraka put shop/key before-reset
}

start_after_a_reset() {
  has_value before-reset
}

echo >>/srv/boots
sync
case $(wc -l </srv/boots) in
1)
  step install_and_form
  step add_the_users
  step restart_after_a_crash
  step back_up_and_upload
  step back_up_continuously
  touch --date '2 days ago' /var/lib/systemd/timers/stamp-ostraka-backup.timer
  systemctl reboot
  ;;
2)
  step start_after_a_reboot
  step catch_up_on_a_missed_backup
  step continue_the_backup
  step stop_gracefully
  step stay_stopped_with_an_invalid_setting
  step reject_a_directory_that_systemd_would_delete
  step use_another_data_directory
  stty --file /dev/ttyS1 sane # This waits until the output has been sent.
  reboot --force --no-sync # The page cache is lost, as in a power failure.
  ;;
3)
  step start_after_a_reset
  journalctl --unit 'ostraka*' --output cat --grep 'warn|error|traceback'
  finish
  ;;
esac
