package redis

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/web"
)

// The transactions pause halfway, and together need several times the memory.
func TestLargeTransactions_NeitherDeadlockNorDelayOthers(t *testing.T) {
	const clients, commands = 12, 100
	half := strings.Repeat(encode("SET", "page", strings.Repeat("v", 20<<10)), commands)

	withFixture(t, func(f *fixture) {
		var wg sync.WaitGroup
		for range clients {
			wg.Go(func() {
				c := f.connect()
				c.send("MULTI\n" + half)
				time.Sleep(time.Second)
				c.send(half + "EXEC\n")
				for range 2*commands + 2 {
					require.NotContains(f.t, c.read(), "-")
				}
			})
		}
		time.Sleep(time.Millisecond)
		require.LessOrEqual(f.t, f.memoryUsed(), f.server.commandMemory.limit)

		start := time.Now()
		require.Equal(f.t, "OK", f.connect().call("SET", "a", strings.Repeat("v", kv.MaxValue), "EX", "5"))
		c := f.connect()
		c.do("MULTI")
		c.call("SET", "a", strings.Repeat("v", 2*bulkInputBytes))
		require.Equal(f.t, "[OK]", c.do("EXEC"))
		require.Less(f.t, time.Since(start), time.Millisecond)
		wg.Wait()
	})
}

func TestStalledUpload_IsClosedOnlyIfOthersWait(t *testing.T) {
	const size = 7 << 20
	withFixture(t, func(f *fixture) {
		replies := make(chan string, 2)
		for range cap(replies) { // One fits, and one overdraws.
			c := f.connect()
			c.send("*1\r\n$" + strconv.Itoa(size) + "\r\n")
			go func() { replies <- c.read() }()
		}
		time.Sleep(time.Hour + time.Second)
		require.Empty(f.t, replies)

		start := time.Now()
		require.Len(f.t, f.connect().call("ECHO", strings.Repeat("v", size)), size+2)
		require.InDelta(f.t, web.BodyTimeout-time.Second, time.Since(start), float64(time.Millisecond))
		require.Equal(f.t, "-"+errStalledInput.Error(), <-replies)
	})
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

// Others wait, but the memory is not full. The client reads a quarter of its backlog per second, and then stops.
func TestReader_IsJudgedByLatestSecond(t *testing.T) {
	const replies, size = 40, 100 << 10
	withFixture(t, func(f *fixture) {
		f.write(putOp("page", strings.Repeat("v", size), 0))
		f.server.buffers.waiters.Add(1)

		c := f.connect()
		c.send(strings.Repeat("GET page\n", replies))
		for range replies / 2 {
			require.Len(f.t, c.read(), size+2)
			time.Sleep(99 * time.Millisecond)
		}
		require.Positive(f.t, f.server.buffers.used.Load())

		time.Sleep(2 * stalledReaderTime)
		require.Zero(f.t, f.server.buffers.used.Load())
	})
}

func TestReader_IsSparedNearEndOfLargeReply(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.write(putOp("page", strings.Repeat("v", 900_000), 0))
		f.server.buffers.waiters.Add(1)

		conn := f.connect().conn
		_, _ = io.WriteString(conn, "GET page\n")
		_, _ = io.CopyN(io.Discard, conn, 700_000)
		for range 20 {
			time.Sleep(130 * time.Millisecond)
			_, err := io.CopyN(io.Discard, conn, 10_000)
			require.NoError(f.t, err)
		}
	})
}

// Five stalled readers fill the memory, so thirty must be gone after six rounds of disconnections.
func TestStalledReaders_AreDisconnectedTogether(t *testing.T) {
	for _, readBytes := range []int64{0, 1, 64 << 10} {
		t.Run(fmt.Sprintf("%d bytes per read", readBytes), func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				f.write(putOp("page", strings.Repeat("v", 100<<10), 0))

				var readers sync.WaitGroup
				defer readers.Wait()
				for range 30 {
					conn := f.connect().conn
					defer conn.Close()
					_, _ = io.WriteString(conn, strings.Repeat("GET page\n", 75))
					if readBytes > 0 {
						readers.Go(func() { trickle(conn, readBytes) })
					}
					time.Sleep(time.Microsecond)
				}
				require.True(f.t, f.server.buffers.isFull())

				time.Sleep(7 * stalledReaderTime)
				require.Zero(f.t, f.server.buffers.waiters.Load())
				require.False(f.t, f.server.buffers.isFull())
			})
		})
	}
}

// trickle reads that many bytes every 300 ms, until r fails.
func trickle(r io.Reader, bytes int64) {
	for {
		if _, err := io.CopyN(io.Discard, r, bytes); err != nil {
			return
		}
		time.Sleep(300 * time.Millisecond)
	}
}

// The replies need twice the memory, and each takes 1.2 s to read.
func TestSlowReaders_AreSparedUnlessMemoryIsFull(t *testing.T) {
	const clients, pieces, pieceBytes = 20, 5, 32 << 10
	withFixture(t, func(f *fixture) {
		f.server.buffers.limit = clients / 2 * pieces * pieceBytes
		f.write(putOp("page", strings.Repeat("v", pieces*pieceBytes), 0))

		var readers sync.WaitGroup
		var disconnected atomic.Int64
		for range clients {
			conn := f.connect().conn
			_, _ = io.WriteString(conn, "GET page\n")
			readers.Go(func() {
				for range pieces - 1 {
					_, _ = io.CopyN(io.Discard, conn, pieceBytes)
					time.Sleep(300 * time.Millisecond)
				}
				if _, err := io.ReadAtLeast(conn, make([]byte, 2*pieceBytes), pieceBytes); err != nil {
					disconnected.Add(1)
				}
			})
			time.Sleep(time.Microsecond)
		}

		readers.Wait()
		require.LessOrEqual(f.t, disconnected.Load(), int64(2))
	})
}

func TestStalledReaders_StayWithinMemory(t *testing.T) {
	const size = 100 << 10
	for _, command := range []string{"GET page\n", "GETEX page\n"} {
		withFixture(t, func(f *fixture) {
			f.write(putOp("page", strings.Repeat("v", size), 0))
			for range 8 {
				_, _ = io.WriteString(f.connect().conn, strings.Repeat(command, 75))
				time.Sleep(time.Microsecond) // separates the readers' timers
				require.Less(f.t, f.memoryUsed(), f.server.buffers.limit+kv.MaxRead+size)
			}
			require.True(f.t, f.server.buffers.isFull())

			start := time.Now()
			c := f.connect()
			require.Equal(f.t, "1; -1", c.do("INCR a", "TTL a"))
			require.Less(f.t, time.Since(start), time.Millisecond)

			require.Len(f.t, c.do("GET page"), size+2)
			require.Less(f.t, time.Since(start), 2*stalledReaderTime)
		})
	}
}
