package archive

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"
)

// The functions in this file take one cluster's backups, oldest first, and return those to delete. Every exception to
// the requested count is bounded, because a monitor may share the disk.
const (
	maxLosses      = 10
	minInvalid     = 7
	incompleteDays = 7
)

// surplusComplete returns the verified backups to delete, and notes that explain the exceptions. It retains:
//
//   - The latest keep backups.
//   - The last backup before each data loss, for at most maxLosses losses that precede those.
//   - The first backup that shows such a loss. Without it, a later run would miss the loss once the map has grown back.
//
// The lightest losses are dropped first. Retaining the latest would be simpler, but a queue that is emptied every night
// would soon displace another map's only loss.
func surplusComplete(backups []entry, keep int) (surplus []entry, notes []string) {
	old := backups[:max(0, len(backups)-keep)]
	losses := findLosses(backups)
	slices.SortFunc(losses, func(a, b *loss) int {
		return cmp.Or(cmp.Compare(b.weight, a.weight), cmp.Compare(b.before, a.before))
	})

	retained := map[int]bool{}
	oldLosses := 0
	for _, l := range losses {
		before, after := backups[l.before].name, backups[l.after].name
		if l.before < len(old) {
			oldLosses++
			if oldLosses > maxLosses {
				notes = append(notes, fmt.Sprintf("more than %d losses: no longer retaining %s, "+
					"although %s lacks map %s, or most of its keys", maxLosses, before, after, l.mapName))
				continue
			}
		}
		retained[l.before], retained[l.after] = true, true
		notes = append(notes, lossNote(before, after, l.mapName))
	}

	for i, e := range old {
		if !retained[i] {
			surplus = append(surplus, e)
		}
	}
	return surplus, notes
}

func lossNote(before, after, mapName string) string {
	return fmt.Sprintf("keeping %s: %s lacks map %s, or most of its keys", before, after, mapName)
}

// surplusWithKey is [surplusComplete] for a run that encrypts. Anyone with access to the storage can add plain files, so
// they never count. A plain backup is deleted once keep encrypted ones follow it.
//
// It retains every plain backup that precedes a loss, because the last of them may be forged, and the first backup that
// shows the loss. Such runs add no plain files, so only the encrypted ones among those need a bound.
func surplusWithKey(backups []entry, keep int) (surplus []entry, notes []string) {
	encrypted, _ := splitEncrypted(backups)
	surplus, notes = surplusComplete(encrypted, keep)
	if len(encrypted) < keep {
		return surplus, notes
	}

	retained, evidence := map[string]bool{}, map[string]bool{}
	for i, e := range backups {
		if e.isEncrypted() || !e.time.Before(encrypted[len(encrypted)-keep].time) {
			continue
		}
		surplus = append(surplus, e)

		after, mapName, found := firstLoss(e, backups[i+1:])
		if !found {
			continue
		}
		retained[e.name] = true
		notes = append(notes, lossNote(e.name, after.name, mapName))
		if !after.isEncrypted() {
			retained[after.name] = true
		} else if len(evidence) < maxLosses {
			evidence[after.name] = true
		}
	}
	return slices.DeleteFunc(surplus, func(e entry) bool { return retained[e.name] || evidence[e.name] }), notes
}

// surplusWithoutKey is [surplusComplete] for a run that cannot read the encrypted backups. Those may be the only evidence
// of a loss, so it leaves the plain backups that precede any of them to a run with the key.
func surplusWithoutKey(backups, encrypted []entry, keep int) (surplus []entry, notes []string) {
	candidates, notes := surplusComplete(backups, keep)
	for _, e := range candidates {
		if len(encrypted) > 0 && e.time.Before(encrypted[len(encrypted)-1].time) {
			notes = append(notes, fmt.Sprintf("keeping %s: a later, encrypted backup may show a data loss", e.name))
		} else {
			surplus = append(surplus, e)
		}
	}
	return surplus, notes
}

// firstLoss returns the first of the later backups that has lost one of before's maps, and that map.
func firstLoss(before entry, later []entry) (_ entry, mapName string, found bool) {
	names := slices.Sorted(maps.Keys(before.keys))
	for _, after := range later {
		for _, name := range names {
			if isLost(name, before, after) {
				return after, name, true
			}
		}
	}
	return entry{}, "", false
}

// loss records that a map in one backup is absent from a later one, or has fewer than half of its keys there.
type loss struct {
	before  int     // index of the last backup before the loss
	after   int     // index of the first backup that shows it
	mapName string  // a map that shows it there
	weight  float64 // its share of all keys lost from a map, summed over the affected maps
}

// findLosses returns the losses of all maps, merging those that follow the same backup.
func findLosses(backups []entry) []*loss {
	allMaps := map[string]int{}
	for _, e := range backups {
		maps.Copy(allMaps, e.keys)
	}

	merged := map[int]*loss{}
	for _, name := range slices.Sorted(maps.Keys(allMaps)) {
		for _, l := range findMapLosses(backups, name) {
			other := merged[l.before]
			if other == nil {
				merged[l.before] = l
				continue
			}
			other.weight += l.weight
			if l.after < other.after {
				other.after, other.mapName = l.after, l.mapName
			}
		}
	}
	return slices.Collect(maps.Values(merged))
}

// findMapLosses returns one map's losses by the index of the preceding backup. It compares each backup with all earlier
// ones, because a map can shrink in several steps.
func findMapLosses(backups []entry, name string) map[int]*loss {
	losses := map[int]*loss{}
	total := 0.0
	for after := range backups {
		before := after - 1
		for before >= 0 && !isLost(name, backups[before], backups[after]) {
			before--
		}
		if before < 0 || losses[before] != nil {
			continue
		}

		size := float64(backups[before].keys[name] + 1) // an empty map can also be lost
		losses[before] = &loss{before: before, after: after, mapName: name, weight: size}
		total += size
	}

	for _, l := range losses {
		l.weight /= total
	}
	return losses
}

func isLost(mapName string, before, after entry) bool {
	keysBefore, existed := before.keys[mapName]
	keysAfter, exists := after.keys[mapName]
	return existed && (!exists || 2*keysAfter < keysBefore)
}

// surplusInvalid returns the backups to delete among those that fail verification. It retains at least as many as if they
// were valid, because they may come from a newer release.
func surplusInvalid(backups []entry, keep int) []entry {
	return backups[:max(0, len(backups)-max(keep, minInvalid))]
}

// surplusIncomplete returns the incomplete backups to delete after another one was added.
//
// They may be the only recent backups of the other maps. It retains the latest, the largest, and the largest from each of
// the last incompleteDays days that have any. Retaining only the latest would be simpler, but one night of retries with
// all nodes down would replace them all with empty backups.
func surplusIncomplete(backups []entry) (surplus []entry) {
	largest := 0
	var largestOfDay []int
	for i, e := range backups {
		if e.size >= backups[largest].size {
			largest = i
		}

		today := len(largestOfDay) - 1
		if i == 0 || e.time.Format(time.DateOnly) != backups[i-1].time.Format(time.DateOnly) {
			largestOfDay = append(largestOfDay, i)
		} else if e.size >= backups[largestOfDay[today]].size {
			largestOfDay[today] = i
		}
	}

	recentDays := largestOfDay[max(0, len(largestOfDay)-incompleteDays):]
	for i, e := range backups {
		if i != len(backups)-1 && i != largest && !slices.Contains(recentDays, i) {
			surplus = append(surplus, e)
		}
	}
	return surplus
}

// expiredIncomplete returns the incomplete backups to delete after a complete one was added at now.
func expiredIncomplete(backups []entry, now time.Time) (expired []entry) {
	for _, e := range backups {
		if now.Sub(e.time) > incompleteDays*24*time.Hour {
			expired = append(expired, e)
		}
	}
	return expired
}
