package consensus

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/largest"
	"understudy.example/pkg/testkit/testsize"
)

func TestStore_Lifecycle(t *testing.T) {
	dir := t.TempDir()
	var first registry.Registry
	synctest.Test(t, func(t *testing.T) {
		store := openLeader(t, testOptions(dir))
		require.True(t, store.IsLeader())
		require.Equal(t, "m1", store.LeaderName())
		require.Positive(t, store.Term())
		require.Len(t, store.State().Cluster, 32)
		require.Equal(t, protocol.DefaultSettings(), store.State().Settings)

		after, err := store.Apply(t.Context(), register("app1"))
		require.NoError(t, err)
		require.Contains(t, after.Nodes, "app1")
		require.Equal(t, after, store.State())
		require.False(t, after.History[len(after.History)-1].At.IsZero(), "a zero At is filled in")
		first = after
		require.NoError(t, store.Close())
		require.False(t, store.IsLeader())
		require.NoError(t, store.Close(), "a second Close does nothing")
	})
	synctest.Test(t, func(t *testing.T) {
		store := openLeader(t, testOptions(dir))
		requireSameJSON(t, first, store.State())
		require.NoError(t, store.Close())
	})
}

func TestApply_ReturnsRejection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := openLeader(t, testOptions(t.TempDir()))
		defer func() { require.NoError(t, store.Close()) }()
		before := store.State()
		after, err := store.Apply(t.Context(), registry.Command{Promote: &registry.Promote{Version: 7}})
		var rejection *problem.Error
		require.ErrorAs(t, err, &rejection)
		require.Equal(t, problem.StaleVersion, rejection.Code)
		require.Equal(t, before, after)

		_, err = store.Apply(t.Context(), registry.Command{Init: &registry.Init{Cluster: "other", Settings: protocol.DefaultSettings()}})
		require.ErrorAs(t, err, &rejection)
		require.Equal(t, problem.WrongCluster, rejection.Code)
	})
}

func TestApply_FailsWithoutSending(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := testOptions(t.TempDir())
		store, err := Open(t.Context(), o)
		require.NoError(t, err)
		_, err = store.Apply(t.Context(), eventCommand(0))
		require.ErrorIs(t, err, ErrNotLeader, "before the first election")
		require.Empty(t, store.LeaderName())

		time.Sleep(2 * time.Second) // Wait for the election, in virtual time.
		require.True(t, store.IsLeader())
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err = store.Apply(ctx, eventCommand(0))
		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, ErrOutcomeUnknown, "it was never sent")

		require.NoError(t, store.Close())
		_, err = store.Apply(t.Context(), eventCommand(0))
		require.ErrorIs(t, err, ErrClosed)
		require.Empty(t, eventDetails(store.State()))
	})
}

func TestApply_TimesOutOnBlockedFSM(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		o := testOptions(t.TempDir())
		o.OnChange = func(s registry.Registry) {
			if len(eventDetails(s)) == 1 {
				<-release
			}
		}
		store := openLeader(t, o)
		start := time.Now()
		_, err := store.Apply(context.Background(), eventCommand(0))
		require.ErrorIs(t, err, ErrOutcomeUnknown)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, ApplyTimeout, time.Since(start))

		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		start = time.Now()
		_, err = store.Apply(ctx, eventCommand(1))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, 300*time.Millisecond, time.Since(start))

		close(release)
		require.NoError(t, store.Close())
		require.Equal(t, sequence(2), eventDetails(store.State()), "commands in flight must complete before Close returns")
	})
}

func TestOnChange_IsCalledInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		var seen []uint64
		o := testOptions(dir)
		o.OnChange = func(s registry.Registry) { seen = append(seen, s.LastEventID) }
		for _, last := range []int{21, 41} { // The second run replays the first 21 from the log in batches.
			seen = nil
			store := openLeader(t, o)
			for i := range 20 {
				_, err := store.Apply(t.Context(), eventCommand(i))
				require.NoError(t, err)
			}
			require.NoError(t, store.Close())
			require.IsIncreasing(t, seen)
			require.GreaterOrEqual(t, len(seen), 21)
			for i, id := range seen[len(seen)-21:] { // the initial state, then one per event
				require.EqualValues(t, last-20+i, id)
			}
		}
	})
}

func TestOnLeader_IsCalledOncePerChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls []bool
		o := testOptions(t.TempDir())
		o.OnLeader = func(l bool) { calls = append(calls, l) }
		store := openLeader(t, o)
		require.NoError(t, store.Close())
		require.Equal(t, []bool{true, false}, calls)
	})
}

func TestApply_IsSafeForConcurrentUse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := openLeader(t, testOptions(t.TempDir()))
		const perWorker = 25
		errs := make(chan error, 4*perWorker)
		for w := range 4 {
			go func() {
				for i := range perWorker {
					after, err := store.Apply(context.Background(), eventCommand(w*perWorker+i))
					if err == nil && len(eventDetails(after)) == 0 {
						err = fmt.Errorf("event %d is not in the state after it", i)
					}
					errs <- err
				}
			}()
		}
		for range 4 * perWorker {
			require.NoError(t, <-errs)
		}
		require.Len(t, eventDetails(store.State()), 4*perWorker)
		require.NoError(t, store.Close())
	})
}

func TestOpen_RejectsInvalidSetup(t *testing.T) {
	t.Run("a directory in use", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			dir := t.TempDir()
			store := openLeader(t, testOptions(dir))
			defer func() { require.NoError(t, store.Close()) }()
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			_, err := Open(ctx, testOptions(dir))
			require.ErrorContains(t, err, dir+" is in use by another process")
		})
	})
	t.Run("another monitor's directory", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			dir := t.TempDir()
			store := openLeader(t, testOptions(dir))
			require.NoError(t, store.Close())
			o := testOptions(dir)
			o.Name = "m2"
			_, err := Open(t.Context(), o)
			require.ErrorContains(t, err, `belongs to monitor "m1", not to "m2"`)
			store = openLeader(t, testOptions(dir)) // The failed attempt released the directory.
			require.NoError(t, store.Close())
		})
	})
	t.Run("invalid options", func(t *testing.T) {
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

// The data directory may already exist and be world-readable, as systemd creates it.
func TestMakePrivate_RestrictsSnapshotDir(t *testing.T) {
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

// A follower is caught up once its state includes the latest committed command. Entries without a command never reach
// the state machine.
func TestLastCommandIndex_SkipsOtherEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		store := openLeader(t, testOptions(dir))
		_, err := store.Apply(t.Context(), eventCommand(1))
		require.NoError(t, err)
		latest := store.raft.CommitIndex()
		require.NoError(t, store.raft.Barrier(0).Error())
		require.Greater(t, store.raft.CommitIndex(), latest)
		require.Equal(t, latest, store.lastCommandIndex(store.raft.CommitIndex()))
		require.Equal(t, latest, store.fsm.applied.Load())

		require.NoError(t, store.raft.Snapshot().Error())
		require.NoError(t, store.raft.Barrier(0).Error())
		require.Zero(t, store.lastCommandIndex(store.raft.CommitIndex()), "the snapshot holds it")
		require.NoError(t, store.Close())

		store = openLeader(t, testOptions(dir))
		require.Zero(t, store.lastCommandIndex(store.raft.CommitIndex()), "also after a restart")
		require.False(t, store.CaughtUpWithLeader(), "it leads")
		require.NoError(t, store.Close())
	})
}

func requireSameJSON(t *testing.T, want, got registry.Registry) {
	t.Helper()
	w, err := json.Marshal(want)
	require.NoError(t, err)
	g, err := json.Marshal(got)
	require.NoError(t, err)
	require.JSONEq(t, string(w), string(g))
}

func copyDir(t *testing.T, from string) string {
	t.Helper()
	to := t.TempDir()
	require.NoError(t, os.CopyFS(to, os.DirFS(from)))
	return to
}

// A clone of an idle directory is equivalent to the directory of a killed process.
func TestApply_IsDurableInClone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		store := openLeader(t, testOptions(dir))
		var clones []string
		for i := range 3 {
			_, err := store.Apply(t.Context(), eventCommand(i))
			require.NoError(t, err)
			clones = append(clones, copyDir(t, dir))
		}
		cluster := store.State().Cluster
		require.NoError(t, store.Close())
		for i, c := range clones {
			reloaded := openLeader(t, testOptions(c))
			require.Equal(t, cluster, reloaded.State().Cluster)
			require.Equal(t, sequence(i+1), eventDetails(reloaded.State()))
			require.NoError(t, reloaded.Close())
		}
	})
}

// childDir is the environment variable that tells a child process of TestApply_SurvivesKill where to write until it is
// killed.
const childDir = "UNDERSTUDY_TEST_REGISTRY_DIR"

func TestApply_SurvivesKill(t *testing.T) {
	testsize.FullOnly(t)
	if dir := os.Getenv(childDir); dir != "" {
		writeForever(t, dir)
	}
	t.Parallel()
	dir := t.TempDir()
	acked := 0
	for round := range 2 {
		acked = killWhileWriting(t, dir, time.Duration(round*7)*time.Millisecond)
		synctest.Test(t, func(t *testing.T) {
			store := openLeader(t, testOptions(dir))
			got := eventDetails(store.State())
			require.GreaterOrEqual(t, len(got), acked, "an acknowledged command was lost")
			require.Equal(t, sequence(len(got)), got)
			require.NoError(t, store.Close())
		})
	}
	require.Positive(t, acked)
}

// writeForever applies numbered events, starting at the first missing one, and prints the number acknowledged.
func writeForever(t *testing.T, dir string) {
	store := openLeader(t, testOptions(dir))
	for i := len(eventDetails(store.State())); i < registry.MaxHistory/2; i++ {
		_, err := store.Apply(t.Context(), eventCommand(i))
		require.NoError(t, err)
		fmt.Printf("acked %d\n", i+1)
	}
	select {} // until killed
}

// killWhileWriting kills a writing process the given time after its tenth acknowledgement, and returns the number of
// acknowledged events.
func killWhileWriting(t *testing.T, dir string, after time.Duration) (acked int) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestApply_SurvivesKill$")
	cmd.Env = append(os.Environ(), childDir+"="+dir)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	lines := bufio.NewScanner(out)
	for n := 0; lines.Scan(); {
		if _, err := fmt.Sscanf(lines.Text(), "acked %d", &acked); err != nil {
			continue
		}
		n++
		if n == 10 {
			time.AfterFunc(after, func() { _ = cmd.Process.Kill() })
		}
	}
	require.Error(t, cmd.Wait(), "the child runs until it is killed")
	return acked
}

func TestOpen_CompletesInterruptedBootstrap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		store, err := openLog(t.Context(), Options{Dir: dir})
		require.NoError(t, err)
		_, err = openIdentity(testOptions(dir).withDefaults(), store)
		require.NoError(t, err)
		require.NoError(t, store.SetUint64([]byte("CurrentTerm"), 1)) // the first write of Raft's bootstrap
		require.NoError(t, store.Close())
		r := openLeader(t, testOptions(dir))
		require.NotEmpty(t, r.State().Cluster)
		require.NoError(t, r.Close())
	})
}

func TestOpen_FallsBackToOlderSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		store := openLeader(t, testOptions(dir))
		for i := range 2 {
			_, err := store.Apply(t.Context(), eventCommand(i))
			require.NoError(t, err)
			require.NoError(t, store.raft.Snapshot().Error())
		}
		want, err := store.Apply(t.Context(), eventCommand(2))
		require.NoError(t, err)
		require.NoError(t, store.Close())
		files, err := filepath.Glob(filepath.Join(dir, "snapshots", "*", "state.bin"))
		require.NoError(t, err)
		require.Len(t, files, 2)

		for corrupt := range 3 { // none, the latest, both
			if corrupt > 0 {
				path := files[len(files)-corrupt]
				require.NoError(t, os.WriteFile(path, []byte(`{"format":2,"registry":{}}`), 0o600))
			}
			if corrupt == 2 {
				_, err = Open(t.Context(), testOptions(dir))
				require.ErrorContains(t, err, "snapshots")
				break
			}
			store = openLeader(t, testOptions(dir))
			requireSameJSON(t, want, store.State())
			require.NoError(t, store.Close())
		}
	})
}

func TestRestore_RejectsOtherFormat(t *testing.T) {
	m := newFSM(protocol.BuildInfo{}, func(registry.Registry) {})
	require.ErrorContains(t, m.Restore(tempFile(t, `{"format":2}`)), "format 2")
	require.ErrorContains(t, m.Restore(tempFile(t, `{"form`)), "not valid")
	require.NoError(t, m.Restore(tempFile(t, `{"format":2,"registry":{"cluster":"c"}}`)))
	require.Equal(t, "c", m.state.Load().Cluster)
	require.ErrorContains(t, m.Restore(tempFile(t, `{"format":9,"registry":{}}`)), "format 9")
	require.ErrorContains(t, m.err(), "format 9")
}

func tempFile(t *testing.T, text string) *os.File {
	t.Helper()
	path := filepath.Join(t.TempDir(), "f")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	f, err := os.Open(path)
	require.NoError(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return f
}

// A monitor that cannot read its own data would fail on every start.
func TestCodec_RoundTripsLargestRegistry(t *testing.T) {
	testsize.FullOnly(t)
	reg := largest.Registry(t)
	rebuild := &registry.Rebuild{
		Cluster: reg.Cluster, Reason: largest.Text(protocol.MaxReason), Evidence: largest.Text(protocol.MaxDetail / 2),
		Loss: largest.Text(protocol.MaxDetail / 4),
	}
	for _, n := range reg.Nodes {
		rebuild.Nodes = append(rebuild.Nodes, n)
	}
	for id, store := range reg.Maps {
		rebuild.Maps = append(rebuild.Maps, registry.RebuildMap{
			Map: id, Name: store.Name, Epoch: store.Epoch, Version: store.Version, Primary: store.Primary,
			Members: store.Members,
		})
	}
	for _, c := range []registry.Command{
		{Rebuild: rebuild},
		{ImportUsers: &reg.Users},
		{Register: &registry.Register{Node: reg.Nodes[largest.Name(0)], Committed: reg.Committed}},
	} {
		data, err := encodeCommand(c)
		require.NoError(t, err)
		got, err := decodeCommand(data, protocol.BuildInfo{FeatureLevel: math.MaxUint32})
		require.NoError(t, err)
		require.Equal(t, c, got)
	}

	var file bytes.Buffer
	require.NoError(t, encodeSnapshot(&file, reg))
	got, err := decodeSnapshot(&file, protocol.BuildInfo{FeatureLevel: math.MaxUint32})
	require.NoError(t, err)
	require.Len(t, got.History, registry.MaxHistory)
	require.Equal(t, reg.History[0], got.History[0])
	require.Equal(t, reg.Maps, got.Maps)
	require.Equal(t, reg.Users, got.Users)
}

func TestEncodeCommand_EnforcesSizeLimit(t *testing.T) {
	small, err := encodeCommand(registry.Command{RecordEvent: &registry.HistoryEvent{Note: "a"}})
	require.NoError(t, err)
	capacity := maxCommandBytes - (len(small) - len("a") - entryHeader)
	for _, n := range []int{capacity - 1, capacity} {
		_, err := encodeCommand(registry.Command{RecordEvent: &registry.HistoryEvent{Note: strings.Repeat("a", n)}})
		require.NoError(t, err)
	}
	_, err = encodeCommand(registry.Command{RecordEvent: &registry.HistoryEvent{Note: strings.Repeat("a", capacity+1)}})
	require.ErrorContains(t, err, "command too large: 4194305 bytes, limit 4194304")
}

// Every failover waits for an Apply. The target is at most 2 ms.
func BenchmarkApply(b *testing.B) {
	store := openLeader(b, testOptions(b.TempDir()))
	for i := 0; b.Loop(); i++ {
		_, err := store.Apply(b.Context(), eventCommand(i))
		require.NoError(b, err)
	}
	require.NoError(b, store.Close())
}
