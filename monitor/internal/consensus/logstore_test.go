package consensus

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func TestMinWriteInterval_ScalesWithMaps(t *testing.T) {
	for maps, want := range map[int]time.Duration{1: 0, 49: 0, 50: time.Millisecond, 1000: 20 * time.Millisecond} {
		require.Equal(t, want, minWriteInterval(maps), "%d maps", maps)
	}
}

func TestLogStore_PacesOnlyConsecutiveWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, err := openLog(t.Context(), testOptions(t.TempDir()).withDefaults())
		require.NoError(t, err)
		defer store.Close()
		store.writeDelay = func() time.Duration { return 20 * time.Millisecond }
		write := func(index uint64) time.Duration {
			start := time.Now()
			require.NoError(t, store.StoreLog(&raft.Log{Index: index}))
			return time.Since(start)
		}
		require.Zero(t, write(1))
		time.Sleep(5 * time.Millisecond)
		require.Equal(t, 15*time.Millisecond, write(2))
		time.Sleep(20 * time.Millisecond)
		require.Zero(t, write(3))
	})
}

// dirWithEvents returns a closed data directory that contains n events.
func dirWithEvents(t *testing.T, n int) string {
	t.Helper()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		store := openLeader(t, testOptions(dir))
		for i := range n {
			_, err := store.Apply(t.Context(), eventCommand(i))
			require.NoError(t, err)
		}
		require.NoError(t, store.Close())
	})
	return dir
}

func TestOpen_RejectsCorruptIdentity(t *testing.T) {
	for name, c := range map[string]struct{ text, want string }{
		"truncated":      {`{"format":2,"na`, "is corrupt"},
		"without uuid":   {`{"format":2,"name":"m1"}`, "missing name or UUID"},
		"another format": {`{"format":3,"name":"m1","uuid":"u"}`, "format 3"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := dirWithEvents(t, 1)
			store, err := openLog(t.Context(), Options{Dir: dir})
			require.NoError(t, err)
			require.NoError(t, store.Set([]byte(keyIdentity), []byte(c.text)))
			require.NoError(t, store.Close())
			_, err = Open(t.Context(), testOptions(dir))
			require.ErrorContains(t, err, c.want)
		})
	}
}

// A log without an identity was written by another release.
func TestOpen_RejectsLogWithoutIdentity(t *testing.T) {
	dir := t.TempDir()
	store, err := openLog(t.Context(), Options{Dir: dir})
	require.NoError(t, err)
	require.NoError(t, store.StoreLog(&raft.Log{Index: 1, Term: 1, Type: raft.LogNoop}))
	require.NoError(t, store.Close())
	_, err = Open(t.Context(), testOptions(dir))
	require.ErrorContains(t, err, "written by a different release")
}

func TestOpenLog_DetectsTruncation(t *testing.T) {
	dir := dirWithEvents(t, 3)
	path := filepath.Join(dir, LogFile)
	original, err := os.ReadFile(path)
	require.NoError(t, err)
	for size := 1; size < len(original); size += 4096 - 7 {
		require.NoError(t, os.WriteFile(path, original[:size], 0o600))
		openCorrupt(t, dir, fmt.Sprintf("cut at %d", size), 3)
	}
}

func TestOpenLog_DetectsOverwrittenBytes(t *testing.T) {
	dir := dirWithEvents(t, 3)
	path := filepath.Join(dir, LogFile)
	original, err := os.ReadFile(path)
	require.NoError(t, err)
	rejected := 0
	random := rand.New(rand.NewPCG(1, 2))
	for range 60 {
		garbled := append([]byte(nil), original...)
		at := random.IntN(len(original))
		for i := at; i < min(at+1+random.IntN(64), len(original)); i++ {
			garbled[i] = byte(random.Uint32())
		}
		require.NoError(t, os.WriteFile(path, garbled, 0o600))
		if openCorrupt(t, dir, fmt.Sprintf("overwritten at %d", at), 3) {
			rejected++
		}
	}
	require.Positive(t, rejected)
}

func TestOpen_CorruptLogNamesRecoveryCommand(t *testing.T) {
	original, err := os.ReadFile(filepath.Join(dirWithEvents(t, 3), LogFile))
	require.NoError(t, err)
	pages := original[2*os.Getpagesize():] // all but the two meta pages
	for name, content := range map[string][]byte{
		"no database":  bytes.Repeat([]byte{'x'}, len(original)),
		"truncated":    original[:len(original)-len(pages)],
		"zeroed pages": slices.Concat(original[:len(original)-len(pages)], make([]byte, len(pages))),
		"changed text": bytes.ReplaceAll(original, []byte(`":{"`), []byte(`":{#`)),
		"no log":       bytes.ReplaceAll(original, []byte("logs"), []byte("logr")),
		"no identity":  bytes.ReplaceAll(original, []byte("conf"), []byte("cong")),
	} {
		dir := t.TempDir()
		require.NoError(t, os.WriteFile(filepath.Join(dir, LogFile), content, 0o600))
		_, err := Open(t.Context(), testOptions(dir))
		require.ErrorContains(t, err, "understudy cluster recover", name)
	}
}

// The first start was interrupted after bbolt had created the file.
func TestOpenLog_AcceptsEmptyDatabase(t *testing.T) {
	dir := t.TempDir()
	db, err := bbolt.Open(filepath.Join(dir, LogFile), 0o600, nil)
	require.NoError(t, err)
	require.NoError(t, db.Close())
	store, err := openLog(t.Context(), Options{Dir: dir})
	require.NoError(t, err)
	require.NoError(t, store.Close())
}

func TestClassifyLoadError_KeepsOtherCauses(t *testing.T) {
	for _, err := range []error{nil, syscall.EACCES, syscall.ENOSPC, syscall.EMFILE, formatError("the command", 2)} {
		require.Equal(t, err, classifyLoadError(err))
	}
	require.ErrorAs(t, classifyLoadError(syscall.EIO), new(corruptError))
}

// openCorrupt opens a corrupt directory and asserts that either it is rejected with a reason or its log contains every
// event.
func openCorrupt(t *testing.T, dir, desc string, want int) (rejected bool) {
	t.Helper()
	store, err := openLog(t.Context(), Options{Dir: dir})
	if err != nil {
		require.ErrorContains(t, err, dir, desc)
		require.ErrorContains(t, err, "understudy cluster recover", desc)
		return true
	}
	defer func() { _ = store.Close() }() // Unread parts may be corrupt.
	snapshots := raft.NewInmemSnapshotStore()
	if err := catchCorruption(func() error { return checkLog(store, snapshots, protocol.BuildInfo{}) }); err != nil {
		return true
	}
	m := newFSM(protocol.BuildInfo{}, func(registry.Registry) {})
	first, err := store.FirstIndex()
	require.NoError(t, err, desc)
	last, err := store.LastIndex()
	require.NoError(t, err, desc)
	for i := first; i <= last; i++ {
		var l raft.Log
		require.NoError(t, store.GetLog(i, &l), desc)
		if l.Type == raft.LogCommand {
			m.Apply(&l)
		}
	}
	require.NoError(t, m.err(), desc)
	require.Equal(t, sequence(want), eventDetails(*m.state.Load()), desc)
	return false
}

// A monitor that catches up from the leader's snapshot has a gap between its old entries and that snapshot.
func TestOpen_AcceptsGapOnlyBeforeSnapshot(t *testing.T) {
	for name, extra := range map[string]uint64{"covered": 0, "one entry more": 1} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				o := testOptions(t.TempDir())
				store := openLeader(t, o)
				var snapshot uint64
				for i := range 5 {
					_, err := store.Apply(t.Context(), eventCommand(i))
					require.NoError(t, err)
					if i == 2 {
						require.NoError(t, store.raft.Snapshot().Error())
						snapshot = store.raft.LastIndex()
					}
				}
				require.NoError(t, store.logs.DeleteRange(2, snapshot+extra))
				require.NoError(t, store.Close())
				if extra > 0 {
					_, err := Open(t.Context(), o)
					require.ErrorIs(t, err, raft.ErrLogNotFound)
					return
				}
				store = openLeader(t, o)
				defer func() { require.NoError(t, store.Close()) }()
				require.Equal(t, sequence(5), eventDetails(store.State()))
			})
		})
	}
}

func TestApply_UnreadableEntryIsFatal(t *testing.T) {
	for name, data := range map[string][]byte{
		"short":           {format, 0},
		"another format":  entry(t, 9, `{}`),
		"no JSON":         entry(t, format, `{"record_event":`),
		"wrong checksum":  append(entry(t, format, `{}`), ' '),
		"a later command": entry(t, format, `{"split_map":{}}`),
		"a later field":   entry(t, format, `{"record_event":{"urgent":true}}`),
		"a later level":   entry(t, format, `{"raise_level":1}`),
		"wrong JSON type": entry(t, format, `[]`),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				store := openLeader(t, testOptions(t.TempDir()))
				before, err := store.Apply(t.Context(), eventCommand(0))
				require.NoError(t, err)
				require.NoError(t, store.raft.Apply(data, 0).Error())
				<-store.Failed()
				require.ErrorContains(t, store.Err(), "log entry")

				_, err = store.Apply(t.Context(), eventCommand(1))
				require.ErrorIs(t, err, store.Err())
				require.Equal(t, before, store.State(), "nothing is applied beyond the entry")
				require.Error(t, store.raft.Snapshot().Error(), "the log with the entry is kept")
				require.NoError(t, store.Close())
				require.False(t, store.IsLeader())

				_, err = Open(t.Context(), store.opts)
				require.ErrorContains(t, err, "read log entry")
			})
		})
	}
}

// entry returns a log entry with a valid checksum.
func entry(t *testing.T, version byte, body string) []byte {
	t.Helper()
	data, err := encodeCommand(registry.Command{})
	require.NoError(t, err)
	sum := checksum([]byte(body))
	copy(data, []byte{version, byte(sum >> 24), byte(sum >> 16), byte(sum >> 8), byte(sum)})
	return append(data[:entryHeader], body...)
}

// A monitor that loses its log, or a snapshot that the log depends on, becomes a new voter.
func TestOpen_CreatesNewIdentityAfterLogLoss(t *testing.T) {
	for name, c := range map[string]struct {
		lost  []string
		isNew bool
	}{
		"nothing is lost":          {nil, false},
		"the log is lost":          {[]string{LogFile}, true},
		"the snapshots are lost":   {[]string{snapshotDir}, true},
		"the snapshots are old":    {[]string{"newest"}, true},
		"everything is lost":       {[]string{LogFile, snapshotDir}, true},
		"there was no snapshot":    {[]string{"none"}, false},
		"and its log is lost, too": {[]string{"none", LogFile}, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				store := openLeader(t, testOptions(dir))
				id, cluster := store.id(), store.State().Cluster
				_, err := store.Apply(t.Context(), eventCommand(1))
				require.NoError(t, err)
				if len(c.lost) == 0 || c.lost[0] != "none" {
					require.NoError(t, store.raft.Snapshot().Error())
					require.NoError(t, store.logs.DeleteRange(1, 3)) // as after log compaction
				}
				require.NoError(t, store.Close())
				for _, file := range c.lost {
					if file == "newest" {
						require.NoError(t, os.RemoveAll(filepath.Join(dir, snapshotDir)))
						require.NoError(t, os.Mkdir(filepath.Join(dir, snapshotDir), 0o700))
					}
					require.NoError(t, os.RemoveAll(filepath.Join(dir, file)))
				}
				store = openLeader(t, testOptions(dir))
				defer func() { require.NoError(t, store.Close()) }()
				require.Equal(t, c.isNew, id != store.id())
				require.Equal(t, c.isNew, cluster != store.State().Cluster)
			})
		})
	}
}

// Repeated calls to Quarantine do not overwrite earlier data.
func TestQuarantine_KeepsEarlierData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		for range 2 {
			store := openLeader(t, testOptions(dir))
			require.NoError(t, store.Close())
			require.NoError(t, Quarantine(dir))
			time.Sleep(time.Millisecond)
		}
		logs, err := filepath.Glob(filepath.Join(dir, quarantineDir, "*", LogFile))
		require.NoError(t, err)
		require.Len(t, logs, 2)
		entries, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Len(t, entries, 1)
	})
}

func TestOpen_RejectsUnsupportedSnapshot(t *testing.T) {
	for newer, wantErr := range map[string]string{
		`{"format":1,"registry":[]}`:                  "restore a backup made by 0.9.0",
		`{"format":3,"registry":[]}`:                  "has format 3, but this release reads format 2: install",
		`{"format":2,"registry":{"shards":[]}}`:       `unknown field "shards"): install`,
		`{"format":2,"registry":{"feature_level":1}}`: "the cluster uses feature level 1",
	} {
		o := testOptions(dirWithEvents(t, 1))
		snapshots, err := openSnapshots(o)
		require.NoError(t, err)
		for i, text := range []string{`{"format":2,"registry":{}}`, newer} {
			sink, err := snapshots.Create(raft.SnapshotVersionMax, uint64(i+1), 1, raft.Configuration{}, 1, nil)
			require.NoError(t, err)
			_, err = sink.Write([]byte(text))
			require.NoError(t, err)
			require.NoError(t, sink.Close())
		}
		_, err = Open(t.Context(), o)
		require.ErrorContains(t, err, wantErr)
		snapshotFiles, err := os.ReadDir(filepath.Join(o.Dir, snapshotDir))
		require.NoError(t, err)
		require.Len(t, snapshotFiles, 2)
	}
}

func TestOpen_DoesNotQuarantineNewerLog(t *testing.T) {
	o := testOptions(dirWithEvents(t, 1))
	store, err := openLog(t.Context(), o)
	require.NoError(t, err)
	require.NoError(t, store.Set([]byte(keyIdentity), []byte(`{"format":3,"name":{}}`)))
	require.NoError(t, store.DeleteRange(1, 2)) // This binary finds no snapshot that covers them.
	require.NoError(t, store.Close())
	_, err = Open(t.Context(), o)
	require.ErrorContains(t, err, "install the version that wrote it")
	require.NoDirExists(t, filepath.Join(o.Dir, quarantineDir))
}

// 0.9.0 stored the timer that finalized an upgrade in both its snapshots and its log.
func TestCodec_DiscardsLevelWait(t *testing.T) {
	const snapshot = `{"format":2,"registry":{"feature_level":2,"level_wait":"168h0m0s"}}`
	reg, err := decodeSnapshot(strings.NewReader(snapshot), protocol.BuildInfo{FeatureLevel: 3})
	require.NoError(t, err)

	const entry = `{"advance_generation":{"generation":"g","level_wait":{"elapsed":"1m0s","feature_level":2,"generation_count":4}}}`
	var command registry.Command
	require.NoError(t, decodeStrict("the entry", []byte(entry), &command))
	reg, err = reg.Apply(command)
	require.NoError(t, err)

	var rewritten strings.Builder
	require.NoError(t, encodeSnapshot(&rewritten, reg))
	require.Contains(t, rewritten.String(), `"feature_level":2`)
	require.NotContains(t, rewritten.String(), "level_wait")
}
