package archive

import (
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSurplusComplete_RetainsBackupsAroundLosses(t *testing.T) {
	type history = []map[string]int
	orders := func(counts ...int) (h history) {
		for _, n := range counts {
			h = append(h, map[string]int{"orders": n})
		}
		return h
	}

	// With eleven losses, the oldest frequent or small one is pruned.
	queue := slices.Repeat(history{{"orders": 0, "queue": 5000}, {"orders": 0, "queue": 0}}, 10)

	for name, c := range map[string]struct {
		backups history // oldest first; followed by seven copies of the last
		deleted []string
	}{
		"no loss":           {orders(9, 9), []string{"0", "1"}},
		"emptied":           {orders(1, 1, 0, 0), []string{"0", "3"}},
		"deleted":           {append(orders(0, 0), nil, nil), []string{"0", "3"}},
		"half is left":      {orders(10, 5), []string{"0", "1"}},
		"filled again":      {orders(10, 4, 4, 20), []string{"2", "3"}},
		"in two steps":      {orders(10, 10, 6, 4), []string{"0", "2"}},
		"two maps":          {history{{"a": 9, "b": 9}, {"a": 0, "b": 0}, {"a": 0, "b": 0}}, []string{"2"}},
		"alongside a queue": {append(orders(3, 0), queue...), []string{"2", "3"}},
		"small ones follow": {append(orders(900, 0), slices.Repeat(orders(2, 0), 10)...), []string{"2", "3"}},
	} {
		t.Run(name, func(t *testing.T) {
			var backups []entry
			for i := range len(c.backups) + 7 {
				backups = append(backups, entry{name: strconv.Itoa(i), keys: c.backups[min(i, len(c.backups)-1)]})
			}

			var deleted []string
			surplus, _ := surplusComplete(backups, 7)
			for _, e := range surplus {
				deleted = append(deleted, e.name)
			}
			require.Equal(t, c.deleted, deleted)

			// The next run must still detect the loss in the backups that remain.
			backups = slices.DeleteFunc(backups, func(e entry) bool { return slices.Contains(deleted, e.name) })
			surplus, _ = surplusComplete(backups, 7)
			require.Empty(t, surplus)
		})
	}
}
