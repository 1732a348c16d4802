package store

import (
	"runtime"
	"strings"
	"testing"
	"weak"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// What a compaction forgets takes no memory any more, wherever in a run of changes it ends.
func TestACompactionFreesMemory(t *testing.T) {
	m := NewMap()
	var values []weak.Pointer[packed]
	for i := range 2*runChanges + runChanges/2 {
		write(t, m, put("k", strings.Repeat("x", 10_000+i)))
		p, _ := m.get("k")
		values = append(values, weak.Make(p))
	}
	for _, at := range []kv.Revision{runChanges / 2, runChanges + 9, 2*runChanges + 9, m.revision} {
		write(t, m, kv.Op{Kind: kv.OpCompact, At: at, Auto: true})
		runtime.GC()
		for i, v := range values {
			revision := kv.Revision(i + 2)
			// The value before a revision is still shown to watches that begin with it.
			require.Equal(t, revision+1 >= at, v.Value() != nil, "revision %s after a compaction at %s", revision, at)
		}
	}
	runtime.KeepAlive(m)
}
