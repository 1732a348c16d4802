package routing

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// withFullDisk runs fn with a primary, a, whose disk is full.
func withFullDisk(t *testing.T, fn func(t *testing.T, f *fixture)) {
	t.Helper()
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setBehavior("a", failsWith(problem.DiskFull))
		f.setPrimary("a")
		fn(t, f)
	})
}

// timeRejection returns how long a write takes to fail with disk_full.
func (f *fixture) timeRejection(ctx context.Context) time.Duration {
	start := time.Now()
	_, err := put(ctx, f, kv.ID{}, strings.Repeat("v", 4000))
	require.Equal(f.t, problem.DiskFull, problem.CodeOf(err))
	return time.Since(start)
}

func TestFullDisk_WriteWaitsForFailover(t *testing.T) {
	withFullDisk(t, func(t *testing.T, f *fixture) {
		time.AfterFunc(FullDiskWindow-time.Millisecond, func() { f.setPrimary("b") })

		node, err := f.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.Equal(t, 1, f.store.count("v"))
	})
}

func TestFullDisk_WritesShareOneWindow(t *testing.T) {
	withFullDisk(t, func(t *testing.T, f *fixture) {
		go func() { _, _ = f.put("first") }()
		time.Sleep(time.Second)
		require.InDelta(t, FullDiskWindow-time.Second, f.timeRejection(t.Context()), float64(fullDiskDelay))
		time.Sleep(time.Hour)
		require.Zero(t, f.timeRejection(t.Context()))

		// A small write proves nothing about the disk.
		f.setBehavior("a", responds)
		_, err := f.put("v")
		f.setBehavior("a", failsWith(problem.DiskFull))
		require.NoError(t, err)
		require.Zero(t, f.timeRejection(t.Context()))

		f.setBehavior("a", responds)
		_, err = f.put(strings.Repeat("v", 3000))
		require.NoError(t, err)
		f.setBehavior("a", failsWith(problem.DiskFull))
		require.GreaterOrEqual(t, f.timeRejection(t.Context()), FullDiskWindow)
	})
}

func TestFullDisk_ReadDoesNotWait(t *testing.T) {
	withFullDisk(t, func(t *testing.T, f *fixture) {
		_, err := f.get()
		require.Equal(t, problem.DiskFull, problem.CodeOf(err))
		require.Len(t, f.requests("a"), 1)
	})
}

func TestFullDisk_IsReportedBeforeDeadline(t *testing.T) {
	withFullDisk(t, func(t *testing.T, f *fixture) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.Less(t, f.timeRejection(ctx), time.Second)

		f.SetRequestTimeout(time.Second)
		isWanted := func(time.Time) bool { return true }
		require.Less(t, f.timeRejection(WithWantedFunc(t.Context(), isWanted)), time.Second)
	})
}

func TestFullDisk_NeverDeniesWriteThatMayBeApplied(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		_, err := f.put("opens the session")
		require.NoError(t, err)

		f.setBehavior("a", sequence(failsWith(problem.DiskFull), losesResponse, failsWith(problem.DiskFull)))
		_, err = f.put("v")
		require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(err))
	})
}
