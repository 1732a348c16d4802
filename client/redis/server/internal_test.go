package server

import (
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// This test uses a socket that has a file descriptor.
func TestInput_DetectsClosedSocketBehindInput(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	near, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	far, err := ln.Accept()
	require.NoError(t, err)
	defer far.Close()

	in := newInput(t.Context(), newSocket(far, 1, new(traffic)), &bufferMemory{limit: 128 << 20}, func() bool { return true })
	require.True(t, in.IsWanted(time.Now()))

	const size = 1 << 20
	go func() {
		_, _ = near.Write(make([]byte, size))
		_ = near.Close()
	}()
	require.Eventually(t, func() bool { return !in.IsWanted(time.Now()) }, time.Minute, time.Millisecond)
	require.Equal(t, size, in.aheadBytes)
}

func TestBufferMemory_EvictsAtLimits(t *testing.T) {
	const limit, rate = 1 << 20, 10_000
	for name, test := range map[string]struct {
		used, waiters, written int64
		backlog                int
		want                   bool
	}{
		"below one chunk":      {used: limit, waiters: 1, backlog: outputChunkBytes - 1},
		"one chunk":            {used: limit, waiters: 1, backlog: outputChunkBytes},
		"above one chunk":      {used: limit, waiters: 1, backlog: outputChunkBytes + 1, want: true},
		"no shortage":          {used: limit - 1, backlog: limit - 1},
		"reading, but full":    {used: limit, written: limit, backlog: limit, want: true},
		"below the drain time": {waiters: 1, written: rate, backlog: maxDrainPeriods*rate - 1},
		"at the drain time":    {waiters: 1, written: rate, backlog: maxDrainPeriods * rate},
		"above the drain time": {waiters: 1, written: rate, backlog: maxDrainPeriods*rate + 1, want: true},
	} {
		t.Run(name, func(t *testing.T) {
			memory := bufferMemory{limit: limit}
			memory.used.Store(test.used)
			memory.waiters.Store(test.waiters)
			require.Equal(t, test.want, memory.evicts(test.backlog, test.backlog, test.written))
		})
	}
}

func TestInfo_RoundsSizesLikeRedis(t *testing.T) {
	for bytes, want := range map[int64]string{0: "0B", 1023: "1023B", 1024: "1.00K", 3 << 19: "1.50M", 5 << 30: "5.00G"} {
		var text infoText
		text.addBytes("size", bytes)
		require.Contains(t, text.String(), "size_human:"+want+"\r\n")
	}
}
