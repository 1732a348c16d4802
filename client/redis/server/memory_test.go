package server_test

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

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/transport/httpx"
)

// The transactions pause halfway, and together need several times the memory.
func TestLargeTransactions_NeitherDeadlockNorDelayOthers(t *testing.T) {
	const clients, commands = 12, 100
	half := strings.Repeat(redistest.Encode("SET", "page", strings.Repeat("v", 20<<10)), commands)

	redistest.Run(t, func(f *redistest.Fixture) {
		var wg sync.WaitGroup
		for range clients {
			wg.Go(func() {
				c := f.Connect()
				c.Send("MULTI\n" + half)
				time.Sleep(time.Second)
				c.Send(half + "EXEC\n")
				for range 2*commands + 2 {
					require.NotContains(f.T, c.Read(), "-")
				}
			})
		}
		time.Sleep(time.Millisecond)
		require.LessOrEqual(f.T, f.Server.MemoryUsed(), f.Server.CommandLimit())

		start := time.Now()
		require.Equal(f.T, "OK", f.Connect().Call("SET", "a", strings.Repeat("v", kv.MaxValue), "EX", "5"))
		c := f.Connect()
		c.Do("MULTI")
		c.Call("SET", "a", strings.Repeat("v", 2*server.BulkInputBytes))
		require.Equal(f.T, "[OK]", c.Do("EXEC"))
		require.Less(f.T, time.Since(start), time.Millisecond)
		wg.Wait()
	})
}

func TestStalledUpload_IsClosedOnlyIfOthersWait(t *testing.T) {
	const size = 7 << 20
	redistest.Run(t, func(f *redistest.Fixture) {
		replies := make(chan string, 2)
		for range cap(replies) { // One fits, and one overdraws.
			c := f.Connect()
			c.Send("*1\r\n$" + strconv.Itoa(size) + "\r\n")
			go func() { replies <- c.Read() }()
		}
		time.Sleep(time.Hour + time.Second)
		require.Empty(f.T, replies)

		start := time.Now()
		require.Len(f.T, f.Connect().Call("ECHO", strings.Repeat("v", size)), size+2)
		require.InDelta(f.T, httpx.BodyTimeout-time.Second, time.Since(start), float64(time.Millisecond))
		require.Equal(f.T, "-"+server.ErrStalledInput.Error(), <-replies)
	})
}

// Others wait, but the memory is not full. The client reads a quarter of its backlog per second, and then stops.
func TestReader_IsJudgedByLatestSecond(t *testing.T) {
	const replies, size = 40, 100 << 10
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(executor.PutOp("page", strings.Repeat("v", size), 0))
		f.Server.BufferWaiters().Add(1)

		c := f.Connect()
		c.Send(strings.Repeat("GET page\n", replies))
		for range replies / 2 {
			require.Len(f.T, c.Read(), size+2)
			time.Sleep(99 * time.Millisecond)
		}
		require.Positive(f.T, f.Server.BuffersUsed())

		time.Sleep(2 * server.StalledReaderTime)
		require.Zero(f.T, f.Server.BuffersUsed())
		require.Contains(f.T, f.Log(), "reply buffers are full; raise --memory")
	})
}

func TestReader_IsLoggedWhenItTimesOut(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(executor.PutOp("page", strings.Repeat("v", 100<<10), 0))
		f.Connect().Send(strings.Repeat("GET page\n", 40))

		time.Sleep(httpx.ResponseTimeout - time.Second)
		require.NotContains(f.T, f.Log(), "disconnecting")
		time.Sleep(2 * time.Second)
		require.Contains(f.T, f.Log(), "it has stopped reading its replies")
	})
}

func TestReader_IsSparedNearEndOfLargeReply(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(executor.PutOp("page", strings.Repeat("v", 900_000), 0))
		f.Server.BufferWaiters().Add(1)

		conn := f.Connect().Conn
		_, _ = io.WriteString(conn, "GET page\n")
		_, _ = io.CopyN(io.Discard, conn, 700_000)
		for range 20 {
			time.Sleep(130 * time.Millisecond)
			_, err := io.CopyN(io.Discard, conn, 10_000)
			require.NoError(f.T, err)
		}
	})
}

// Five stalled readers fill the memory, so thirty must be gone after six rounds of disconnections.
func TestStalledReaders_AreDisconnectedTogether(t *testing.T) {
	for _, readBytes := range []int64{0, 1, 16 << 10} {
		t.Run(fmt.Sprintf("%d bytes per read", readBytes), func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				f.Server.SetBufferLimit(f.Server.BufferLimit() / 5)
				f.Write(executor.PutOp("page", strings.Repeat("v", 20<<10), 0))

				var readers sync.WaitGroup
				defer readers.Wait()
				for range 30 {
					conn := f.Connect().Conn
					defer conn.Close()
					_, _ = io.WriteString(conn, strings.Repeat("GET page\n", 75))
					if readBytes > 0 {
						readers.Go(func() { trickle(conn, readBytes) })
					}
					time.Sleep(time.Microsecond)
				}
				require.True(f.T, f.Server.BuffersAreFull())

				time.Sleep(7 * server.StalledReaderTime)
				require.Zero(f.T, f.Server.BufferWaiters().Load())
				require.False(f.T, f.Server.BuffersAreFull())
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
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Server.SetBufferLimit(clients / 2 * pieces * pieceBytes)
		f.Write(executor.PutOp("page", strings.Repeat("v", pieces*pieceBytes), 0))

		var readers sync.WaitGroup
		var disconnected atomic.Int64
		for range clients {
			conn := f.Connect().Conn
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
		require.LessOrEqual(f.T, disconnected.Load(), int64(2))
	})
}

func TestStalledReaders_StayWithinMemory(t *testing.T) {
	const size = 20 << 10
	for _, command := range []string{"GET page\n", "GETEX page\n"} {
		redistest.Run(t, func(f *redistest.Fixture) {
			f.Write(executor.PutOp("page", strings.Repeat("v", size), 0))
			f.Server.SetBufferLimit(f.Server.BufferLimit() / 5)
			for range 8 {
				_, _ = io.WriteString(f.Connect().Conn, strings.Repeat(command, 75))
				time.Sleep(time.Microsecond) // separates the readers' timers
				require.Less(f.T, f.Server.MemoryUsed(), f.Server.BufferLimit()+kv.MaxRead/5+size)
			}
			require.True(f.T, f.Server.BuffersAreFull())

			start := time.Now()
			c := f.Connect()
			require.Equal(f.T, "1; -1", c.Do("INCR a", "TTL a"))
			require.Less(f.T, time.Since(start), time.Millisecond)

			require.Len(f.T, c.Do("GET page"), size+2)
			require.Less(f.T, time.Since(start), 2*server.StalledReaderTime)
		})
	}
}
