package redis

import (
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// sendAndClose sends input in the background, as a kernel does for a program that has closed its socket.
func (c *client) sendAndClose(input string) {
	go func() {
		_, _ = io.WriteString(c.conn, input)
		_ = c.conn.Close()
	}()
	synctest.Wait()
}

func TestClosedConnection_IsServedOnlyWithoutOutage(t *testing.T) {
	for name, input := range map[string]string{
		"simple":        "SET a 1\n",
		"program":       "GETSET a 1\n",
		"after a read":  "DBSIZE\nSET a 1\n",
		"long pipeline": strings.Repeat(encode("SET", "a", strings.Repeat("v", 1000)), 1000) + "SET a 1\n",
	} {
		for outage, want := range map[time.Duration]string{0: `"1"`, time.Millisecond: "nil", testTimeout + time.Second: "nil"} {
			t.Run(fmt.Sprint(name, " ", outage), func(t *testing.T) {
				withFixture(t, func(f *fixture) {
					f.latency = time.Millisecond
					f.startOutage(outage)
					f.connect().sendAndClose(input)

					time.Sleep(time.Minute)
					require.Equal(f.t, want, f.connect().do("GET a"))
				})
			})
		}
	}
}

// The first command keeps the merger or the queue busy, so the others share a request.
func TestClosedConnection_DoesNotAffectSharedRequest(t *testing.T) {
	for _, format := range []string{"INCR %s", incrementScript("%s")} {
		withFixture(t, func(f *fixture) {
			f.mergeEagerly()
			f.startOutage(time.Second)
			var replies []<-chan string
			for _, key := range []string{"a", "b", "c"} {
				replies = append(replies, f.connect().doAsync(fmt.Sprintf(format, key)))
				synctest.Wait()
				f.connect().sendAndClose(fmt.Sprintf(format, "abandoned-"+key) + "\n")
			}

			for _, r := range replies {
				require.Equal(f.t, "1", <-r)
			}
			time.Sleep(time.Second)
			require.Equal(f.t, `["a" "b" "c"]`, f.connect().do("KEYS *"))
		})
	}
}

func TestClosedConnection_IsServedAfterEarlierOutage(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		f.startOutage(time.Second)
		require.Equal(f.t, "1", c.do("INCR a"))

		c.sendAndClose("INCR a\n")
		require.Equal(f.t, `"2"`, f.connect().do("GET a"))
	})
}

func TestPendingInput_SharesOneTimeout(t *testing.T) {
	const count = 5000
	for _, command := range []string{"GET a", "GETDEL a", "DBSIZE"} {
		withFixture(t, func(f *fixture) {
			start := time.Now()
			f.startOutage(testTimeout * 3 / 2)
			c := f.connect()
			c.send(strings.Repeat(command+"\n", count))
			for range count {
				require.Contains(f.t, c.read(), "-UNAVAILABLE")
			}
			require.InDelta(f.t, testTimeout, time.Since(start), float64(2*streamDelay))

			require.Equal(f.t, "1", c.do("INCR a"), "new input has its own timeout")
		})
	}
}

// Unlike the other tests, this one uses a socket that has a file descriptor.
func TestInput_DetectsClosedSocketBehindInput(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	near, err := net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	far, err := ln.Accept()
	require.NoError(t, err)
	defer far.Close()

	in := &input{socket: newSocket(far), memory: &bufferMemory{limit: testMemory}, draining: t.Context()}
	require.True(t, in.isWanted(time.Now()))

	const size = 1 << 20
	go func() {
		_, _ = near.Write(make([]byte, size))
		_ = near.Close()
	}()
	require.Eventually(t, func() bool { return !in.isWanted(time.Now()) }, time.Minute, time.Millisecond)
	require.Equal(t, size, in.aheadBytes)
}
