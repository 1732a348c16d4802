package etcdapi

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// etcd's Go client drops a message that arrives between the fragments of another watch.
func TestWatch_FragmentsAreNotInterleaved(t *testing.T) {
	for _, free := range []int64{3 << 20, 50 << 20} {
		withMonitor(t, func(t *testing.T, f *fixture) {
			const watches, keys = 3, 12
			w := f.watchFilled(watches, true)
			f.limitFreeMemory(free)
			f.fill(keys, 200<<10)
			for i := 0; i < watches; {
				first, err := w.Recv()
				require.NoError(t, err)
				if first.Created || first.Canceled {
					continue
				}
				w.cancel(first.WatchId)
				w.create(watchKey("a"))
				seen := map[string]bool{}
				for r := first; ; {
					require.Equal(t, first.WatchId, r.WatchId)
					for _, e := range r.Events {
						require.Equal(t, fmt.Sprint("k", len(seen)), string(e.Kv.Key))
						seen[string(e.Kv.Key)] = true
					}
					if !r.Fragment {
						break
					}
					r, err = w.Recv()
					require.NoError(t, err)
				}
				require.Len(t, seen, keys)
				i++
			}
		})
	}
}
