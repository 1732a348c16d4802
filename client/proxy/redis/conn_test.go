package redis

import (
	"bufio"
	"context"
	"errors"
	"io"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// The parser never allocates more than it has reserved, and gives the same result however its input is split.
func FuzzCommandReader(f *testing.F) {
	for _, seed := range []string{
		encode("SET", "a", "b\r\n"), "PING\r\n\r\n", `SET "a\x41\n" 'b\''` + "\n", "*0\r\n", "*1\r\n$99999999999\r\n", "*-1\r\n", "\"\\x\n",
	} {
		f.Add(seed)
	}

	readAll := func(t *testing.T, input io.Reader) (commands [][]string) {
		reserved := 0
		r := commandReader{bufio.NewReaderSize(input, readBufferBytes), func(bytes int) error {
			require.GreaterOrEqual(t, bytes, 0)
			reserved += bytes
			if reserved > 1<<20 {
				return protocolError("too large")
			}
			return nil
		}}

		for {
			reserved = 0
			args, err := r.read()
			if err != nil {
				_, isMalformed := errors.AsType[protocolError](err)
				require.True(t, isMalformed || errors.As(err, new(failure)) || errors.Is(err, io.EOF), err)
				return commands
			}
			require.Equal(t, len(args)*elementBytes+len(strings.Join(args, "")), reserved)
			if len(args) > 0 {
				commands = append(commands, args)
			}
		}
	}

	f.Fuzz(func(t *testing.T, input string) {
		commands := readAll(t, strings.NewReader(input))
		require.Equal(t, commands, readAll(t, iotest.OneByteReader(strings.NewReader(input))))

		var encoded strings.Builder
		for _, args := range commands {
			encoded.WriteString(encode(args...))
		}
		require.Equal(t, commands, readAll(t, strings.NewReader(encoded.String())))
	})
}

// No sequence of commands crashes the server or leaks quota.
func FuzzServer(f *testing.F) {
	f.Add(strings.NewReplacer(" => ", "\n", "\t", "").Replace(dataTranscript))
	f.Add("WATCH a\nMULTI\nEVAL 'return redis.call(\"incr\", KEYS[1])' 1 a\nUNWATCH\nEXEC\nSCAN 0 MATCH [a-\nHELLO 3 AUTH a\nSCRIPT EXISTS a\n")
	f.Fuzz(func(t *testing.T, input string) {
		if strings.Contains(input, "while") || strings.Contains(input, "repeat") || strings.Contains(input, "goto") {
			t.Skip("an endless script would stop virtual time")
		}
		withFixture(t, func(f *fixture) {
			c := f.connect()
			go func() { _, _ = io.Copy(io.Discard, c.conn) }()
			_, _ = io.WriteString(c.conn, input)
			synctest.Wait()
		})
	})
}

func TestMalformedInput_ClosesConnectionAfterEarlierReplies(t *testing.T) {
	for _, input := range []string{
		"*x\r\n", "*-0\r\n", "*1\r\n:1\r\n", "*1\r\n$-1\r\n", "*1\r\n$1\r\nab\r\n", "*99999999999\r\n", "*1\r\n$99999999999\r\n",
		"GET \"a\r\n", "GET 'a'b\r\n",
	} {
		withFixture(t, func(f *fixture) {
			c := f.connect()
			c.send("INCR a\r\n" + input + "INCR a\r\n")
			require.Equal(f.t, "1", c.read())
			require.Contains(f.t, c.read(), "-ERR Protocol error: ", input)
			require.Equal(f.t, "closed", c.read())
			require.Equal(f.t, `"1"`, f.connect().do("GET a"))
		})
	}
}

func TestCommandSize_IsLimited(t *testing.T) {
	withFixture(t, func(f *fixture) {
		padding := func(limit int) string { return strings.Repeat("x", limit-2*elementBytes-len("ECHO")) }

		c := f.connect()
		require.Len(f.t, c.call("ECHO", padding(maxCommandBytes)), len(padding(maxCommandBytes))+2)
		require.Equal(f.t, "-LIMIT command larger than 8 MiB", c.call("ECHO", padding(maxCommandBytes+1)))

		require.Equal(f.t, "-LIMIT line longer than 16 KiB; closed", f.connect().do(strings.Repeat("a", readBufferBytes), "PING"))

		c = f.connectAs(access.Peer{MustLogIn: true}, nil)
		require.Contains(f.t, c.call("ECHO", padding(maxLoginBytes)), "-NOAUTH")
		require.Equal(f.t, "-LIMIT command larger than 4 KiB before AUTH", c.call("ECHO", padding(maxLoginBytes+1)))
	})
}

func TestConnection_IsRejectedAtQuota(t *testing.T) {
	withFixture(t, func(f *fixture) {
		full := errors.New("full")
		require.Contains(f.t, f.connectAs(access.Peer{}, full).read(), "-LIMIT max number of clients reached")

		c := f.connectAs(access.Peer{MustLogIn: true}, full)
		require.Regexp(f.t, "^-LIMIT max number of clients reached.*; closed$", c.do("AUTH "+testPassword, "GET a"))
		require.EqualValues(f.t, 2, f.failedCommands.Load())
	})
}

func TestPipeline_SharesCommit(t *testing.T) {
	for name, test := range map[string]struct {
		commands []string
		replies  string
		reads    int64
	}{
		"different keys": {[]string{"SET a 1", "PING", "INCR b", "DEL c"}, "OK; PONG; 1; 0", 0},
		"repeated key":   {[]string{"INCR a", "NOSUCH", "INCR a", "GET a"}, "1; -ERR unknown command .*; 2; \"2\"", 1},
		"programs":       {[]string{"MULTI", "INCR a", "EXEC", "EVAL \"return redis.call('incr', KEYS[1])\" 1 a"}, `OK; QUEUED; \[1\]; 2`, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				require.Regexp(f.t, "^"+test.replies+"$", f.connect().do(test.commands...))
				require.Equal(f.t, test.reads, f.reads.Load())
				require.EqualValues(f.t, 1, f.commits.Load())
			})
		})
	}
}

func TestPipeline_IsolatesRejectedCommand(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.write(putOp("text", "x", 0))
		require.Equal(f.t, "1; "+"-"+string(replyNotInteger)+"; 1", f.connect().do("INCR a", "INCR text", "INCR b"))
	})
}

// The client writes its whole pipeline before it reads, and the connection buffers nothing.
func TestPipeline_DoesNotDeadlockWithClient(t *testing.T) {
	const count = 5000
	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.send(strings.Repeat(encode("INCR", "a"), count))
		for i := range count {
			require.Equal(f.t, strconv.Itoa(i+1), c.read())
		}
	})
}

func TestUnreadReplies_AreBoundedAndTimeOut(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.write(putOp("large", strings.Repeat("v", 1<<20), 0))
		f.connect().send(strings.Repeat("GET large\r\n", 100))
		synctest.Wait()
		share := f.server.buffers.limit / 3
		require.Greater(f.t, f.memoryUsed(), share)
		require.Less(f.t, f.memoryUsed(), share+kv.MaxRead)
		require.Equal(f.t, "OK", f.connect().do("SET a 1"))

		time.Sleep(web.ResponseTimeout + time.Second)
		require.Zero(f.t, f.memoryUsed())
	})
}

// Replies are not charged before the login, so an unauthenticated client must not be able to accumulate them.
func TestUnreadReplies_AreSmallBeforeLogin(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connectAs(access.Peer{MustLogIn: true}, nil)
		require.NoError(f.t, c.conn.SetWriteDeadline(time.Now().Add(time.Second)))
		n, _ := io.WriteString(c.conn, strings.Repeat("PING\n", 100_000))
		require.LessOrEqual(f.t, n, readBufferBytes)
	})
}

func TestTransaction_IsChargedAndLimited(t *testing.T) {
	withFixture(t, func(f *fixture) {
		value := strings.Repeat("v", 1<<20)
		c := f.connect()
		c.do("MULTI")
		for i := range 7 {
			require.Equal(f.t, "QUEUED", c.call("SET", strconv.Itoa(i), value))
		}
		synctest.Wait()
		require.InDelta(f.t, 7<<20, f.memoryUsed(), freeInputBytes)
		require.Equal(f.t, "[OK OK OK OK OK OK OK]", c.do("EXEC"))

		c.do("MULTI")
		for range 7 {
			c.call("SET", "a", value)
		}
		require.Equal(f.t, "-"+errTransactionTooLarge.Error(), c.call("SET", "a", value))
		require.Contains(f.t, c.do("EXEC"), "-EXECABORT")
		require.Equal(f.t, "7", c.do("DBSIZE"))
		synctest.Wait()
		require.Zero(f.t, f.memoryUsed())
	})
}

func TestTransaction_IsDoomedByUnsupportedCommand(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.connect().run(`
			MULTI => OK
			SET a 1 => QUEUED
			DBSIZE => -UNSUPPORTED DBSIZE is not supported inside MULTI
			EXEC => -EXECABORT...
			GET a => nil`)
	})
}

func TestWatch_DoomsTransactionIfItFails(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(ctx context.Context, _ *kv.Txn) error {
			f.intercept = nil
			return waitForPrimary(ctx)
		}
		c := f.connect()
		require.Regexp(f.t, "^-UNAVAILABLE no primary; OK; QUEUED; -EXECABORT", c.do("WATCH a", "MULTI", "SET a 1", "EXEC"))
		require.Equal(f.t, "OK; QUEUED; [1]", c.do("MULTI", "INCR a", "EXEC"))
	})
}

func TestWatch_DetectsEveryChange(t *testing.T) {
	for name, change := range map[string]func(f *fixture){
		"write":  func(f *fixture) { f.write(putOp("a", "1", 1000)) },
		"touch":  func(f *fixture) { f.write(touchOp("a", 2000)) },
		"expiry": func(*fixture) { time.Sleep(2 * time.Second) },
		"during the commit": func(f *fixture) {
			f.beforeNextCommit(func() { f.write(touchOp("a", 2000)) })
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				c := f.connect()
				c.do("SET a 1 PX 1000", "WATCH a")
				change(f)
				require.Equal(f.t, "OK; QUEUED; nil", c.do("MULTI", "SET b 1", "EXEC"))
				require.Equal(f.t, "nil; OK; OK; QUEUED; [OK]", c.do("GET b", "WATCH a", "MULTI", "SET b 1", "EXEC"))
			})
		})
	}
}

// A key is missing both at WATCH and at EXEC. If the client saw it in between, the transaction may depend on that value:
// two clients could consume the same one-time token.
func TestWatch_DetectsKeyThatConnectionSawBriefly(t *testing.T) {
	for _, read := range []string{"GET a", "EXISTS a", `EVAL 'return redis.call("GET", "a")' 0`} {
		withFixture(t, func(f *fixture) {
			c, other := f.connect(), f.connect()
			c.do("WATCH a", read)
			require.Equal(f.t, "OK; QUEUED; [OK]", c.do("MULTI", "SET b 1", "EXEC"), "the key stayed missing")

			c.do("WATCH a")
			other.do("SET a 1")
			require.Contains(f.t, c.do(read), "1")
			other.do("DEL a")
			require.Equal(f.t, "OK; QUEUED; nil", c.do("MULTI", "SET b 2", "EXEC"), read)
		})
	}

	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.do("WATCH a", "INCR a")
		f.connect().do("DEL a")
		require.Equal(f.t, "OK; QUEUED; nil", c.do("MULTI", "SET b 2", "EXEC"), "the connection created the key itself")
	})
}

// As programs, these commands would have to read the values, and so exceed the limit.
func TestWatch_KeepsOtherCommandsNative(t *testing.T) {
	withFixture(t, func(f *fixture) {
		keys := strings.Fields("a b c d e f g h i")
		for _, key := range keys {
			f.write(putOp(key, strings.Repeat("x", 1<<20), 0))
		}
		require.Equal(f.t, "OK; 9", f.connect().do("WATCH a z", "DEL "+strings.Join(keys, " ")))
	})
}

func TestShutdown_CompletesCommandsInProgress(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.latency = time.Second
		idle, busy := f.connect(), f.connect()
		replies := busy.doAsync("GETSET a 1", "GET a")
		synctest.Wait()

		f.server.Shutdown(f.t.Context())
		require.Equal(f.t, `nil; "1"`, <-replies)
		require.Equal(f.t, []string{"closed", "closed", "closed"}, []string{busy.read(), idle.read(), f.connect().read()})
	})
}

func TestShutdown_AbandonsCommandsAfterDeadline(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.intercept = func(ctx context.Context, _ *kv.Txn) error { return waitForPrimary(ctx) }
		replies := []<-chan string{f.connect().doAsync("GETSET a 1"), f.connect().doAsync("SET a 1")}
		synctest.Wait()

		start := time.Now()
		ctx, cancel := context.WithTimeout(f.t.Context(), time.Second)
		defer cancel()
		f.server.Shutdown(ctx)
		require.Equal(f.t, time.Second, time.Since(start))
		require.False(f.t, slices.ContainsFunc(replies, func(r <-chan string) bool { return <-r == "OK" }))
	})
}

func TestCommandMemory_TimeoutCountsAsFailure(t *testing.T) {
	withFixture(t, func(f *fixture) {
		memory := &f.server.commandMemory
		var other commandCharge
		require.True(f.t, memory.tryGrow(&commandClaim{charge: &other, total: memory.limit}))
		require.True(f.t, memory.tryGrow(&commandClaim{charge: &other, total: memory.limit + 1}))
		defer memory.shrink(&other, 0)

		require.Contains(f.t, f.connect().call("SET", "a", strings.Repeat("x", 2*freeInputBytes)), "-UNAVAILABLE")
		require.EqualValues(f.t, 1, f.failedCommands.Load())
	})
}
