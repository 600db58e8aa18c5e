#!/bin/sh
# Adds a verified backup to DIRECTORY, and then deletes all but the newest KEEP backups there.
# The systemd timer and the Kubernetes CronJob run this script. The OSTRAKA_* variables say how to connect to the cluster.
#
# If BACKUP_REMOTE names a directory of an rclone remote, such as s3:bucket/shop, the backup is also uploaded to it, and a failed
# upload is a failed backup. That directory keeps the newest BACKUP_REMOTE_KEPT backups, or KEEP if the variable is not set.
#
# A run that fails to save a backup deletes none. Retention counts files instead of days, so an outage does not age out the last good ones.
set -eu
umask 077
export LC_ALL=C # File names then sort by their dates.

usage() {
  echo "usage: $0 DIRECTORY KEEP, where KEEP and BACKUP_REMOTE_KEPT are numbers of backups to keep, 1 or more" >&2
  exit 2
}

# Usage: expired ORDER KEEP FILES
# Prints the backups among the lines of FILES that are not among the newest KEEP. The new backup, $name, must be in FILES.
#
# The file ORDER lists the backups from the newest to the oldest, because a wrong clock can give a backup any date.
# Backups that it lacks count as older, and are ordered by their dates. A date in the future counts as the oldest.
# Other files are left alone, so renaming a backup exempts it.
expired() {
  touch "$1"
  dated=$(echo "$3" | grep -E '^ostraka-[0-9]{8}T[0-9]{6}Z\.db$' | sort -r)
  {
    echo "$name"
    cat "$1"
    echo "$dated" | sed -n "/^$name\$/,\$p"
    echo "$dated"
  } | awk '!seen[$0]++' | grep -xF "$dated" > .incomplete/order
  mv .incomplete/order "$1"
  tail -n "+$(($2 + 1))" "$1"
}

[ $# -eq 2 ] || usage
keep=$2
remote_keep=${BACKUP_REMOTE_KEPT:-$keep}
for number in "$keep" "$remote_keep"; do
  case $number in '' | 0* | *[!0-9]*) usage ;; esac
done
remote=${BACKUP_REMOTE:-}
case $remote in
  '' | *:* | /*) ;;
  *) # rclone would take this for a path inside DIRECTORY.
    echo "BACKUP_REMOTE must have the form REMOTE:PATH, such as s3:bucket/shop; got $remote" >&2
    exit 2
    ;;
esac
cd -- "$1" || exit 2

exec 9> .lock
if ! flock --nonblock 9; then
  echo "another backup into $PWD is running; wait until it has finished" >&2
  exit 3
fi

# The backup gets its name only after it has been verified. A killed run leaves this directory, and the next run removes it.
rm -rf .incomplete
mkdir .incomplete
trap 'rm -rf .incomplete' EXIT
name=ostraka-$(date --utc +%Y%m%dT%H%M%SZ).db

# A separate verification or upload would come after the metric has advanced.
set -- --verify
# shellcheck disable=SC2016
[ -z "$remote" ] || set -- "$@" --upload 'rclone copy -- "$BACKUP_FILE" "$BACKUP_REMOTE"'
ostraka backup create ".incomplete/$name" "$@" || {
  code=$?
  # The latest data stays available during an outage of the remote, and repeated attempts displace no other backup.
  if [ -n "$remote" ] && [ -e ".incomplete/$name" ]; then
    mv ".incomplete/$name" not-uploaded.db
    echo "The backup was not uploaded to $remote. It is kept as $PWD/not-uploaded.db until the next backup." >&2
  fi
  exit $code
}
mv ".incomplete/$name" "$name"
sync .
rm -f not-uploaded.db
echo "Saved $PWD/$name"

old=$(expired .order "$keep" "$(printf '%s\n' ostraka-*.db)")
for file in $old; do
  rm "$file"
  echo "Deleted $PWD/$file"
done
if head -n "$keep" .order | sort -r | head -n 1 | grep -qvxF "$name"; then
  echo "warning: an older backup has a later date than $name, because a clock is or was wrong; $PWD/.order lists the newest first" >&2
fi

[ -n "$remote" ] || exit 0
echo "Uploaded $name to $remote"
uploaded=$(rclone lsf --files-only -- "$remote")
old=$(expired .remote-order "$remote_keep" "$(printf '%s\n' "$name" "$uploaded")")
for file in $old; do
  case $remote in *: | */) path=$remote$file ;; *) path=$remote/$file ;; esac
  rclone deletefile -- "$path"
  echo "Deleted $path"
done
