package daemon

import (
	"bytes"
	"runtime/debug"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
)

func TestChooseMemory_UsesLowestLimit(t *testing.T) {
	for _, c := range []struct {
		machine, cgroup int64
		bits            int
		want            int64
		source          string
	}{
		{512, 0, 64, 384, "machine"},
		{8192, 0, 64, 7936, "machine"},
		{8192, 256, 64, 256, "cgroup"},
		{512, 1024, 64, 384, "machine"},
		{0, 256, 32, 256, "cgroup"},
		{8192, 0, 32, 2048, "address space"},
		{0, 0, 64, 16384, "assumption"},
	} {
		memory, source := chooseMemory(c.machine<<20, c.cgroup<<20, c.bits)
		require.Equal(t, c.want<<20, memory)
		require.Equal(t, c.source, source)
	}
}

func TestLimitHeap_FollowsMemoryBudget(t *testing.T) {
	const before int64 = 1 << 40
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(before))
	var log bytes.Buffer
	o := Options{Memory: 256 << 20, Log: zerolog.New(&log)}
	t.Setenv("GOMEMLIMIT", "")
	o.LimitHeap()
	require.Equal(t, before, debug.SetMemoryLimit(-1), "a daemon in a test does not own the process")

	o.detectMemory(1 << 30)
	t.Setenv("GOMEMLIMIT", "1TiB")
	o.LimitHeap()
	require.Equal(t, before, debug.SetMemoryLimit(-1))

	t.Setenv("GOMEMLIMIT", "")
	o.LimitHeap()
	require.EqualValues(t, 208<<20, debug.SetMemoryLimit(-1))
	require.Contains(t, log.String(), `"memory":"256.0 MiB","from":"--memory","heap":"208.0 MiB","requests":"64.0 MiB"`)
}

func TestDetectMemory_LowersFlagOnSmallerMachine(t *testing.T) {
	t.Setenv("GOMEMLIMIT", "1TiB") // Keeps LimitHeap from limiting the test.
	const flag int64 = 1 << 30

	for _, machine := range []int64{0, flag} {
		o := Options{Memory: flag}
		o.detectMemory(machine)
		require.Equal(t, flag, o.Memory)
		require.Zero(t, o.RequestedMemory)
	}

	var log bytes.Buffer
	o := Options{Memory: flag, Log: zerolog.New(&log)}
	o.detectMemory(512 << 20)
	o.LimitHeap()
	require.LessOrEqual(t, o.Memory, int64(384<<20), "the test's cgroup may allow even less")
	require.Equal(t, flag, o.RequestedMemory)
	require.Contains(t, log.String(), `"level":"warn","requested":"1.0 GiB"`)
}

func TestOptions_RejectsTooLittleMemory(t *testing.T) {
	o := Options{Name: "a", Data: "/data", Listen: "127.0.0.1:1", Memory: MinMemory}
	require.NoError(t, o.Validate("node"))
	o.Memory--
	require.ErrorContains(t, o.Validate("node"), "the minimum is 128MiB")
}
