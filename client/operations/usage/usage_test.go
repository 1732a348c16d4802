package usage

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

func measure(f *redistest.Fixture, prefix, delimiter string) Report {
	report, err := Measure(f.T.Context(), Options{Read: f.Map.Range, Prefix: prefix, Delimiter: delimiter, Progress: func(int) {}})
	require.NoError(f.T, err)
	return report
}

// outline describes each group without its sizes.
func outline(r Report) (groups []string) {
	for _, g := range r.Groups {
		groups = append(groups, fmt.Sprintf("%d %q %d/%d %s", g.Database, g.Prefix, g.WithoutTTL, g.Keys, g.LargestKey))
	}
	return groups
}

func TestMeasure_GroupsByPrefix(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Call("SET", "search:index:a", redistest.Blob(2*redistest.MiB))
		c.Call("SET", "user:1", redistest.Blob(5000), "EX", "100")
		c.Call("SET", "zone", redistest.Blob(1000))
		c.Do("MSET search:b 1 search:index:b 1 user:2 1 apple 1", "SELECT 3", "SET user:1 1")

		report := measure(f, "", ":")
		require.Equal(f.T, []string{
			`0 "search:" 3/3 search:index:a`, `0 "user:" 1/2 user:1`, `0 "" 2/2 zone`, `3 "user:" 1/1 user:1`,
		}, outline(report))

		var total int64
		for _, g := range report.Groups {
			total += g.Bytes
		}
		view, _ := f.Map.State()
		require.Equal(f.T, view.Bytes(), total, "the pages count under their key")
		require.Equal(f.T, 8, view.Len()-view.InternalKeys())

		require.Equal(f.T, []string{`0 "search:index:" 2/2 search:index:a`, `0 "" 1/1 search:b`}, outline(measure(f, "search:", ":")))
		require.Equal(f.T, []string{`0 "user" 1/2 user:1`, `3 "user" 1/1 user:1`}, outline(measure(f, "u", "er")))
		require.Empty(f.T, measure(f, "understudy-redis/", ":").Groups)
	})
}

func TestMeasure_ListsOnlyLargestPrefixes(t *testing.T) {
	for _, count := range []int{MaxPrefixes - 1, MaxPrefixes, MaxPrefixes + 1, 3000} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			for i := range count {
				f.Write(kv.Op{Kind: kv.OpPut, Key: fmt.Sprintf("%04d:k", i), Value: redistest.Blob(1 + (i+10)%count)})
			}

			report := measure(f, "", ":")
			require.Len(f.T, report.Groups, min(count, MaxPrefixes))
			require.Equal(f.T, fmt.Sprintf("%04d:", count-11), report.Groups[0].Prefix)
			require.Equal(f.T, count-len(report.Groups), report.OtherPrefixes)
			require.Equal(f.T, report.OtherPrefixes, report.Rest.Keys)
		})
	}
}
