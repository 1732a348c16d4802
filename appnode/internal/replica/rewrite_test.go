package replica

import (
	"bytes"
	"errors"
	"io/fs"
	"math/rand/v2"
	"path"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/disk"
)

const deletedValue = "a-deleted-secret"

// withRewrites is like withPair, for members that rewrite their files within interval and still store deletedValue.
func withRewrites(t *testing.T, interval time.Duration, test func(t *testing.T, f *fixture, a, b *member)) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.rewriteInterval = interval
		f.addMember("a")
		f.addMember("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")

		// The compaction stands in for the ten minutes after which the history discards the value.
		a, b := f.member("a"), f.member("b")
		a.write("token", deletedValue)
		require.NoError(t, (<-a.sendAsync(del("token"))).err)
		a.write("kept", "v")
		compact := kv.Op{Kind: kv.OpCompact, At: a.state().Revision()}
		require.NoError(t, (<-a.sendAsync(&kv.Txn{Then: []kv.Op{compact}})).err)
		f.settle()
		require.True(t, storesDeletedValue(a, "/") && storesDeletedValue(b, "/"))
		test(t, f, a, b)
	})
}

// storesDeletedValue reports whether any file below dir contains deletedValue.
func storesDeletedValue(m *member, dir string) bool {
	entries, err := m.mem.ReadDir("search", dir)
	require.NoError(m.fixture.t, err)

	return slices.ContainsFunc(entries, func(e fs.DirEntry) bool {
		name := path.Join(dir, e.Name())
		if e.IsDir() {
			return storesDeletedValue(m, name)
		}
		contents, err := disk.ReadFile(m.mem, "search", name)
		if !errors.Is(err, fs.ErrNotExist) { // The running replica may have deleted it.
			require.NoError(m.fixture.t, err)
		}
		return bytes.Contains(contents, []byte(deletedValue))
	})
}

func TestRewrite_RemovesDeletedValueAndThenRests(t *testing.T) {
	const interval = 10 * time.Second
	withRewrites(t, interval, func(t *testing.T, f *fixture, a, b *member) {
		time.Sleep(interval + time.Second)
		require.False(t, storesDeletedValue(a, "/"))
		require.False(t, storesDeletedValue(b, "/"))

		steps := a.mem.Steps() + b.mem.Steps()
		time.Sleep(2 * interval)
		require.Equal(t, steps, a.mem.Steps()+b.mem.Steps(), "an unchanged map was rewritten")
		f.registry.waitInSync("a", "b")
	})
}

func TestRewrite_RemovesValueThatLastWriteDeleted(t *testing.T) {
	const interval = time.Minute
	withRewrites(t, interval, func(t *testing.T, f *fixture, a, b *member) {
		a.write("token", deletedValue)
		require.NoError(t, (<-a.sendAsync(del("token"))).err)
		deleted := a.state().Revision()

		byClient := kv.Op{Kind: kv.OpAdvance, At: deleted + 1}
		require.Equal(t, problem.BadRequest, problem.CodeOf((<-a.sendAsync(&kv.Txn{Then: []kv.Op{byClient}})).err))

		time.Sleep(store.HistoryRetention - time.Second)
		require.Equal(t, deleted, a.state().Revision(), "the deletion can no longer be undone")

		time.Sleep(store.HistoryRetention)
		require.Equal(t, deleted+1, a.state().Revision())
		b.crash()
		b.start()
		f.registry.waitInSync("a", "b")
		for _, m := range []*member{a, b} {
			from, _ := m.state().History()
			require.Equal(t, deleted, from, "a revision that was current until recently stays readable")
		}

		time.Sleep(6*revisionSampleInterval + 2*interval)
		require.False(t, storesDeletedValue(a, "/"))
		require.False(t, storesDeletedValue(b, "/"))
		require.Zero(t, a.state().LatestChangeBytes(), "the memory still counts against other maps")

		b.crash()
		b.start()
		f.registry.waitInSync("a", "b")
		require.Equal(t, deleted+1, a.state().Revision())
		require.Equal(t, deleted+1, b.state().Revision())
	})
}

func TestRewrite_HappensDespiteFrequentRestarts(t *testing.T) {
	withRewrites(t, 24*time.Hour, func(t *testing.T, _ *fixture, _, b *member) {
		for range 2 {
			b.crash()
			b.start()
			time.Sleep(FirstScrubDelay + time.Second)
		}
		require.False(t, storesDeletedValue(b, "/"))
	})
}

func TestRewrite_SparesRebootingStandbyATransfer(t *testing.T) {
	const interval = time.Minute
	withRewrites(t, interval, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		a.write("missed", "v")
		time.Sleep(interval * 3 / 4)
		require.Equal(t, a.journal.Last().Seq, a.journal.SnapshotSeq())

		b.start()
		f.registry.waitInSync("a", "b")
		require.Zero(t, b.disk.Calls("journal install"))
	})
}

func TestRewrite_ResumesAfterFailedSnapshot(t *testing.T) {
	const interval = 10 * time.Second
	withRewrites(t, interval, func(t *testing.T, _ *fixture, a, _ *member) {
		a.disk.FailAlways("journal snapshot", syscall.ENOSPC)
		time.Sleep(interval + time.Second)
		require.EqualValues(t, 1, a.journal.First())
		a.write("during", "v")

		a.disk.Heal("journal snapshot")
		time.Sleep(interval)
		require.False(t, storesDeletedValue(a, "/"))
	})
}

// A quiet map does not notice that the disk is full, and only deleting its segments can make room for a new one.
func TestRewrite_TrimsWithoutSpaceForSegment(t *testing.T) {
	const interval = 10 * time.Second
	withRewrites(t, interval, func(t *testing.T, f *fixture, a, _ *member) {
		f.eventually("the first round ends", func() bool { return a.journal.SnapshotSeq() > 0 })
		a.write("later", "v")
		a.disk.FailAlways("journal prepare", syscall.ENOSPC)

		time.Sleep(interval)
		require.False(t, storesDeletedValue(a, "/"))
	})
}

// Writes must not fail until the next round for the sake of segments that the previous one made obsolete.
func TestRewrite_YieldsToFullDisk(t *testing.T) {
	const interval = time.Minute
	withRewrites(t, interval, func(t *testing.T, f *fixture, a, _ *member) {
		time.Sleep(interval / 2)
		covered := a.journal.SnapshotSeq()
		require.NotZero(t, covered)

		fillDisk(f, a)
		time.Sleep(2 * snapshotCheckInterval)
		require.Greater(t, a.journal.First(), covered)
	})
}

// The standby loses power at each disk operation of two rounds in turn.
func TestRewrite_SurvivesPowerLoss(t *testing.T) {
	const interval = 2 * time.Second
	for step, isInterrupted := 1, true; isInterrupted && !t.Failed(); step++ {
		t.Run(strconv.Itoa(step), func(t *testing.T) {
			withRewrites(t, interval, func(t *testing.T, f *fixture, a, b *member) {
				last := b.journal.Last()
				b.mem.StopAfter(step)
				time.Sleep(interval)
				isInterrupted = b.mem.Off()

				b.mem = b.mem.PowerLoss(rand.New(rand.NewPCG(1, uint64(step))))
				b.crash()
				b.start()
				require.Equal(t, last, b.journal.Last())

				time.Sleep(interval + time.Second)
				f.requireSameState(a, b)
				require.False(t, storesDeletedValue(b, "/"))
			})
		})
	}
}
