#!/bin/sh
# Adds a verified backup to DIRECTORY, and then deletes all but the newest KEEP backups there.
# The systemd timer and the Kubernetes CronJob run this script. The OSTRAKA_* variables say how to connect to the cluster.
#
# A run that fails deletes no backup. Retention counts files instead of days, so an outage does not age out the last good ones.
set -eu
umask 077
export LC_ALL=C # File names then sort by their dates.

usage() {
  echo "usage: $0 DIRECTORY KEEP, where KEEP is the number of backups to keep, 1 or more" >&2
  exit 2
}
[ $# -eq 2 ] || usage
case $2 in '' | 0* | *[!0-9]*) usage ;; esac
keep=$2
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
ostraka backup create ".incomplete/$name" --verify # A separate verification would come after the metric has advanced.
mv ".incomplete/$name" "$name"
sync .
echo "Saved $PWD/$name"

# The file .order lists the backups from the newest to the oldest, because a wrong clock can give a backup any date.
# Backups that it lacks count as older, and are ordered by their dates. A date in the future counts as the oldest.
# Other files are left alone, so renaming a backup exempts it.
touch .order
dated=$(printf '%s\n' ostraka-*.db | grep -E '^ostraka-[0-9]{8}T[0-9]{6}Z\.db$' | sort -r)
{
  echo "$name"
  cat .order
  echo "$dated" | sed -n "/^$name\$/,\$p"
  echo "$dated"
} | awk '!seen[$0]++' | grep -xF "$dated" > .incomplete/order
mv .incomplete/order .order
tail -n "+$((keep + 1))" .order | while read -r old; do
  rm "$old"
  echo "Deleted $PWD/$old"
done
if head -n "$keep" .order | sort -r | head -n 1 | grep -qvxF "$name"; then
  echo "warning: an older backup has a later date than $name, because a clock is or was wrong; $PWD/.order lists the newest first" >&2
fi
