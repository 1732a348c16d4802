package consensus

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func testOptions(dir string) Options {
	return Options{Name: "m1", Dir: dir, Settings: protocol.DefaultSettings(), Log: zerolog.Nop()}
}

// openLeading opens a registry and waits until it leads. The caller must close it.
func openLeading(tb testing.TB, o Options) *Store {
	tb.Helper()
	leads := make(chan bool, 16)
	told := o.OnLeader
	o.OnLeader = func(l bool) {
		leads <- l
		if told != nil {
			told(l)
		}
	}
	r, err := Open(tb.Context(), o)
	require.NoError(tb, err)
	select {
	case l := <-leads:
		require.True(tb, l)
	case <-time.After(5 * time.Second):
		require.Fail(tb, "the registry did not come to lead")
	}
	return r
}

// note returns a command that is always accepted and adds an event to the history.
func note(n int) registry.Command {
	return registry.Command{Note: &registry.HistoryEvent{Kind: "test", Detail: fmt.Sprint(n)}}
}

func register(name string) registry.Command {
	return registry.Command{Register: &registry.Register{Empty: true, Node: registry.NodeEntry{
		Name: name, UUID: protocol.UUID("uuid-" + name), Boot: protocol.Boot{Count: 1, Nonce: "aa"}, Address: "127.0.0.1:1",
	}}}
}

// notes returns the details of all test events in the history.
func notes(s registry.Registry) (out []string) {
	for _, e := range s.History {
		if e.Kind == "test" {
			out = append(out, e.Detail)
		}
	}
	return out
}

func upTo(n int) (out []string) {
	for i := range n {
		out = append(out, fmt.Sprint(i))
	}
	return out
}

func TestLifeInABubble(t *testing.T) {
	dir := t.TempDir()
	var first registry.Registry
	synctest.Test(t, func(t *testing.T) {
		r := openLeading(t, testOptions(dir))
		require.True(t, r.Leader())
		require.Equal(t, "m1", r.LeaderName())
		require.Positive(t, r.Term())
		require.Len(t, r.State().Cluster, 32)
		require.Equal(t, protocol.DefaultSettings(), r.State().Settings)

		after, err := r.Apply(t.Context(), register("app1"))
		require.NoError(t, err)
		require.Contains(t, after.Nodes, "app1")
		require.Equal(t, after, r.State())
		require.False(t, after.History[len(after.History)-1].At.IsZero(), "a zero At is filled in")
		first = after
		require.NoError(t, r.Close())
		require.False(t, r.Leader())
		require.NoError(t, r.Close(), "a second Close does nothing")
	})
	synctest.Test(t, func(t *testing.T) {
		r := openLeading(t, testOptions(dir))
		requireSameJSON(t, first, r.State())
		require.NoError(t, r.Close())
	})
}

func TestRefusalIsTold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := openLeading(t, testOptions(t.TempDir()))
		defer func() { require.NoError(t, r.Close()) }()
		before := r.State()
		after, err := r.Apply(t.Context(), registry.Command{Promote: &registry.Promote{Version: 7}})
		var refusal *problem.Error
		require.ErrorAs(t, err, &refusal)
		require.Equal(t, problem.StaleVersion, refusal.Code)
		require.Equal(t, before, after)

		_, err = r.Apply(t.Context(), registry.Command{Found: &registry.Found{Cluster: "other", Settings: protocol.DefaultSettings()}})
		require.ErrorAs(t, err, &refusal)
		require.Equal(t, problem.WrongCluster, refusal.Code)
	})
}

func TestApplyThatCannotSucceed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := testOptions(t.TempDir())
		r, err := Open(t.Context(), o)
		require.NoError(t, err)
		_, err = r.Apply(t.Context(), note(0))
		require.ErrorIs(t, err, ErrNotLeader, "before the first election")
		require.Empty(t, r.LeaderName())

		time.Sleep(2 * time.Second) // virtual time: the election is over
		require.True(t, r.Leader())
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err = r.Apply(ctx, note(0))
		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, ErrOutcomeUnknown, "it was never sent")

		require.NoError(t, r.Close())
		_, err = r.Apply(t.Context(), note(0))
		require.ErrorIs(t, err, ErrClosed)
		require.Empty(t, notes(r.State()))
	})
}

func TestApplyIsBoundedWhenTheStateMachineIsStuck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		o := testOptions(t.TempDir())
		o.OnChange = func(s registry.Registry) {
			if len(notes(s)) == 1 {
				<-release
			}
		}
		r := openLeading(t, o)
		start := time.Now()
		_, err := r.Apply(context.Background(), note(0))
		require.ErrorIs(t, err, ErrOutcomeUnknown)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, ApplyTimeout, time.Since(start))

		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		start = time.Now()
		_, err = r.Apply(ctx, note(1))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, 300*time.Millisecond, time.Since(start))

		close(release)
		require.NoError(t, r.Close())
		require.Equal(t, upTo(2), notes(r.State()), "what was under way is finished before the close")
	})
}

func TestChangesArriveInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		var seen []uint64
		o := testOptions(dir)
		o.OnChange = func(s registry.Registry) { seen = append(seen, s.NextID) }
		for _, last := range []int{21, 41} { // the second time, the first 21 are replayed from the log in batches
			seen = nil
			r := openLeading(t, o)
			for i := range 20 {
				_, err := r.Apply(t.Context(), note(i))
				require.NoError(t, err)
			}
			require.NoError(t, r.Close())
			require.IsIncreasing(t, seen)
			require.GreaterOrEqual(t, len(seen), 21)
			for i, id := range seen[len(seen)-21:] { // the state at the start, and one after each note
				require.EqualValues(t, last-20+i, id)
			}
		}
	})
}

func TestLeadershipIsToldOnceEach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var told []bool
		o := testOptions(t.TempDir())
		o.OnLeader = func(l bool) { told = append(told, l) }
		r := openLeading(t, o)
		require.NoError(t, r.Close())
		require.Equal(t, []bool{true, false}, told)
	})
}

func TestManyAppliersAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := openLeading(t, testOptions(t.TempDir()))
		const each = 25
		errs := make(chan error, 4*each)
		for w := range 4 {
			go func() {
				for i := range each {
					after, err := r.Apply(context.Background(), note(w*each+i))
					if err == nil && len(notes(after)) == 0 {
						err = fmt.Errorf("note %d is not in the state after it", i)
					}
					errs <- err
				}
			}()
		}
		for range 4 * each {
			require.NoError(t, <-errs)
		}
		require.Len(t, notes(r.State()), 4*each)
		require.NoError(t, r.Close())
	})
}

func TestOpenRefuses(t *testing.T) {
	t.Run("a directory in use", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			dir := t.TempDir()
			r := openLeading(t, testOptions(dir))
			defer func() { require.NoError(t, r.Close()) }()
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			_, err := Open(ctx, testOptions(dir))
			require.ErrorContains(t, err, "another process uses the data directory "+dir)
		})
	})
	t.Run("another monitor's directory", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			dir := t.TempDir()
			r := openLeading(t, testOptions(dir))
			require.NoError(t, r.Close())
			o := testOptions(dir)
			o.Name = "m2"
			_, err := Open(t.Context(), o)
			require.ErrorContains(t, err, `belongs to monitor "m1", not to "m2"`)
			r = openLeading(t, testOptions(dir)) // the failed attempt has released the directory
			require.NoError(t, r.Close())
		})
	})
	t.Run("options that make no sense", func(t *testing.T) {
		o := testOptions(t.TempDir())
		o.Name = ""
		_, err := Open(t.Context(), o)
		require.ErrorContains(t, err, "name")
		o = testOptions(t.TempDir())
		o.Settings.Retries = 0
		_, err = Open(t.Context(), o)
		require.ErrorContains(t, err, "retries 0")
	})
	t.Run("a path that is a file", func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "file")
		require.NoError(t, os.WriteFile(path, nil, 0o600))
		_, err := Open(t.Context(), testOptions(path))
		require.ErrorContains(t, err, "create data directory")
	})
}

// The data directory may exist already, readable for all, as systemd makes it.
func TestOthersCannotReadSnapshots(t *testing.T) {
	dir := filepath.Join(t.TempDir(), snapshotDir)
	require.NoError(t, os.Mkdir(dir, 0o755))
	for range 2 {
		require.NoError(t, makePrivate(dir))
		info, err := os.Stat(dir)
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o700), info.Mode().Perm())
		require.NoError(t, os.Remove(dir))
	}
}
