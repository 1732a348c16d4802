#!/bin/sh
# Writes a backup into the directory $1, and then deletes old ones there. If it fails, all earlier ones stay.
# The environment has the settings of the monitor on this machine.
set -eu
cd "$1"
monitor=${UNDERSTUDY_LISTEN:-127.0.0.1:8080}
case $monitor in
:* | 0.0.0.0:* | '[::]':*) monitor=127.0.0.1:${monitor##*:} ;;
esac
rm -f daily-*.tmp # of a run that was killed
understudy -monitor "$monitor" -backup "daily-$(date -u +%Y%m%dT%H%M%SZ).jsonl"

# A file is deleted when it is older than seven days. These stay all the same:
#  - The newest seven. Otherwise one run would delete all others after a long pause, or with a clock that is ahead.
#  - The last file from before a loss: a later file lacks one of its maps, or has less than half of that map's keys.
#    Keys with a lease do not count, because locks and sessions come and go.
#  - The first file that shows this loss. Without it, a later run would not see the loss once the map has grown again.
#  - A file that fails the check. It may be of a newer release, or the check may have run out of memory.
#
# The disk is that of the monitor, and must not fill up. So the old files of at most ten losses stay. A loss weighs as
# much as its share of all losses of its map, in keys, and the lightest go first. The newest ten would be simpler, but a
# queue that is emptied each night would soon displace the only loss of another map.
oldest=daily-$(date -u -d '7 days ago' +%Y%m%dT%H%M%SZ).jsonl
for file in daily-????????T??????Z.jsonl; do
  if contents=$(understudy -check-backup "$file"); then
    printf 'file %s\n%s\n' "$file" "$contents"
  else
    echo "keeping $file, which fails the check" >&2
  fi
done | awk -v oldest="$oldest" '
  $1 == "file" { name[++files] = substr($0, 6) }
  # found map NAME at revision R, keys: N[, with a lease: N]
  $1 == "found" && $2 == "map" { maps[$3]; keys[files, $3] = $8 - $12 }

  function lost(map, before, after) {
    return ((before, map) in keys) && (!((after, map) in keys) || 2 * keys[after, map] < keys[before, map])
  }

  function isOld(file) { return file <= files - 7 && name[file] < oldest }

  # A loss is known by the number of the last file before it. shownBy has the first file that shows it.
  function findLosses(map,    before, after, size, total) {
    for (after = 2; after <= files; after++) {
      before = after - 1
      while (before > 0 && !lost(map, before, after)) before--
      if (before == 0 || (before in size)) continue
      size[before] = keys[before, map] + 1 # An empty map can vanish, too.
      total += size[before]
      if (!(before in shownBy) || after < shownBy[before]) {
        shownBy[before] = after
        lostMap[before] = map
      }
    }
    for (before in size) weight[before] += size[before] / total
  }

  # Of two equal losses, the newer one counts as heavier.
  function heavierLosses(loss,    other, n) {
    for (other = 1; other <= files; other++) {
      if (!(other in weight) || !isOld(other)) continue
      if (weight[other] > weight[loss] || (weight[other] == weight[loss] && other > loss)) n++
    }
    return n + 0
  }

  END {
    for (map in maps) findLosses(map)
    for (i = 1; i <= files; i++) {
      if (!(i in shownBy)) continue
      why = name[shownBy[i]] " lacks map " lostMap[i] ", or most of its keys"
      if (isOld(i) && heavierLosses(i) >= 10) {
        print "more than ten losses: giving up the one after " name[i] ", although " why | "cat >&2"
      } else {
        kept[i] = kept[shownBy[i]] = 1
        print "keeping " name[i] ": " why | "cat >&2"
      }
    }
    for (i = 1; i <= files; i++) {
      if (isOld(i) && !(i in kept)) print name[i]
    }
  }' | xargs -r -d '\n' rm --
