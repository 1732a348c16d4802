package store

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// rewrite replaces all values of a map of about 20 MiB, and returns the new state.
func rewrite(t *testing.T, m *Map) *View {
	t.Helper()
	for i := range 20 {
		write(t, m, put(fmt.Sprintf("k%02d", i), strings.Repeat("v", 1<<20)))
	}
	return m.View()
}

// begin reads the first page of a state, and returns the request for the next one.
func begin(t *testing.T, v *View) *kv.RangeRequest {
	t.Helper()
	res, err := v.Range(&kv.RangeRequest{End: kv.NoEnd})
	require.NoError(t, err)
	require.True(t, res.More)
	return &kv.RangeRequest{Key: kv.After(res.Entries[len(res.Entries)-1].Key), End: kv.NoEnd, At: v.Revision(), Node: "app1"}
}

// A map keeps the states that are read in pages for some time: not for ever, and not more than twice its size.
func TestStatesThatAreReadInPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := NewMap()
		first := begin(t, rewrite(t, m))
		for range 3 {
			rewrite(t, m)
		}
		write(t, m, kv.Op{Kind: kv.OpCompact, At: m.Revision()})
		next := func(r *kv.RangeRequest) error {
			_, err := m.View().Range(r)
			return err
		}
		for range 5 {
			time.Sleep(keptFor - time.Millisecond)
			require.NoError(t, next(first), "one alone goes on")
		}
		second := begin(t, m.View())
		for range 10 {
			begin(t, m.View())
		}
		require.Len(t, m.sources.list, 2)
		require.NoError(t, next(first), "two states are as much as is allowed")
		stranger := *first
		stranger.Node = ""
		require.Equal(t, problem.Compacted, problem.CodeOf(next(&stranger)), "only an answer that has begun goes on")

		rewrite(t, m)
		third := begin(t, m.View())
		require.Equal(t, problem.Compacted, problem.CodeOf(next(first)))
		require.NoError(t, next(second))
		require.NoError(t, next(third))
		time.Sleep(2 * keptFor)
		synctest.Wait()
		require.Empty(t, m.sources.list)
		require.NoError(t, next(second), "the history has it")
	})
}

func TestManyStatesThatAreReadInPages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := NewMap()
		rewrite(t, m)
		var requests []*kv.RangeRequest
		for range maxSources + 1 {
			write(t, m, put("k00", "v"))
			requests = append(requests, begin(t, m.View()))
		}
		require.Len(t, m.sources.list, maxSources)
		for _, r := range requests {
			res, err := m.View().Range(r)
			require.NoError(t, err)
			require.NotEmpty(t, res.Entries)
		}
	})
}

// Pages of an earlier revision go on where the last one ended, and do not undo all changes again.
func TestPagesOfAnEarlierRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := NewMap()
		const keys = 10_000
		ops := make([]kv.Op, keys)
		for i := range ops {
			ops[i] = put(fmt.Sprintf("k%05d", i), "old")
		}
		write(t, m, ops...)
		at := m.Revision()
		for i := range ops {
			ops[i].Value = "new"
		}
		write(t, m, ops...)
		write(t, m, kv.Op{Kind: kv.OpDelete, Key: "k03", End: "k06"})
		v := m.View()
		_, err := v.Range(&kv.RangeRequest{End: kv.NoEnd, At: at})
		require.NoError(t, err)
		require.LessOrEqual(t, len(v.sources.list[0].entries.(*earlier).undo), 2*mostInPage, "a page does not sort the changes of all keys")
		v.sources.list = nil
		read := func() {
			r := &kv.RangeRequest{End: kv.NoEnd, At: at}
			for n := 0; n < keys; {
				res, err := v.Range(r)
				require.NoError(t, err)
				for _, e := range res.Entries {
					require.Equal(t, ops[n].Key, e.Key)
					require.Equal(t, "old", e.Value)
					n++
				}
				require.Equal(t, n < keys, res.More)
				if res.More {
					require.Len(t, v.sources.list, 1)
				}
				r = &kv.RangeRequest{Key: kv.After(res.Entries[len(res.Entries)-1].Key), End: kv.NoEnd, At: at, Node: "app1"}
			}
			require.Empty(t, v.sources.list)
		}
		read()
		read()
	})
}

// The changes that a reader of an earlier revision undoes take memory, too.
func TestManyReadersOfAnEarlierRevision(t *testing.T) {
	testsize.FullOnly(t)
	synctest.Test(t, func(t *testing.T) {
		m := NewMap()
		ops := make([]kv.Op, 10_000)
		for i := range ops {
			ops[i] = put(fmt.Sprintf("k%05d", i), "v")
		}
		write(t, m, ops...)
		at := m.Revision()
		write(t, m, ops...)
		v := m.View()
		for i := range maxSources {
			_, err := v.Range(&kv.RangeRequest{End: fmt.Sprintf("k%05d", 9999-i), At: at})
			require.NoError(t, err)
		}
		size := 0
		for _, f := range v.sources.list {
			size += cap(f.entries.(*earlier).undo) * changeCost
		}
		require.Greater(t, size, leastKept/2)
		require.LessOrEqual(t, size, leastKept)
	})
}

func TestAnAnswerInPagesIsOfOneState(t *testing.T) {
	m := NewMap()
	rewrite(t, m)
	v := m.View()
	res, err := v.Range(&kv.RangeRequest{End: kv.NoEnd})
	require.NoError(t, err)
	write(t, m, kv.Op{Kind: kv.OpDelete, Key: "k", End: "l"})
	require.Equal(t, protocol.Seq(20), res.Seq)
	require.Len(t, read(t, res), 20)
}
