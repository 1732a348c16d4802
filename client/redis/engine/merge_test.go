package engine_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/routing"
)

const mergeLatency = time.Millisecond

// mergeEagerly makes merging independent of the scheduler.
func mergeEagerly(f *redistest.Fixture) {
	f.SetLatency(mergeLatency)
	f.Engine.SetYield(func(bool) { time.Sleep(time.Microsecond) })
}

// sendTogether sends each command on its own connection while another request is in flight.
func sendTogether(f *redistest.Fixture, commands ...string) (replies []<-chan string) {
	f.Connect().DoAsync("GET unrelated")
	for _, command := range commands {
		synctest.Wait()
		replies = append(replies, f.Connect().DoAsync(command))
	}
	return replies
}

func TestMerger_GivesEachConnectionItsReply(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		mergeEagerly(f)
		require.Equal(f.T, "OK; 5; nil", redistest.JoinReplies(sendTogether(f, "MSET a x b 2", "INCRBY c 5", "SET d 1 XX")))
		require.Equal(f.T, `["x" "2"]; 0; "5"`, redistest.JoinReplies(sendTogether(f, "MGET a b", "EXISTS d", "GET c")))
		require.EqualValues(f.T, 1, f.Commits.Load())
		require.EqualValues(f.T, 1+2, f.Reads.Load())
		require.EqualValues(f.T, 6+2, f.Commands.Load())

		require.Equal(f.T, "3; -"+string(resp.ReplyNotInteger), redistest.JoinReplies(sendTogether(f, "INCR b", "INCR a")))
		require.Contains(f.T, []string{"1; 0", "0; 1"}, redistest.JoinReplies(sendTogether(f, "SETNX lock 1", "SETNX lock 2")))
	})
}

// Reads are quick, so only a write is worth the delay.
func TestMerger_YieldsProcessorOnlyForWritesOfBusyProxy(t *testing.T) {
	for command, want := range map[string][]bool{"INCR ": {false, true, true}, "GET ": {false, false, false}} {
		redistest.Run(t, func(f *redistest.Fixture) {
			f.Connect().Do("SET", "level", "known")
			f.SetLatency(mergeLatency)
			yields := make(chan bool, len(want)+1)
			f.Engine.SetYield(func(isBusy bool) { yields <- isBusy })

			// Each command finds the earlier ones in flight. The first is alone, and does not yield at all.
			var replies []<-chan string
			for i := range len(want) + 1 {
				replies = append(replies, f.Connect().DoAsync(fmt.Sprint(command, i)))
				synctest.Wait()
			}
			redistest.JoinReplies(replies)
			require.Len(f.T, yields, len(want))
			require.Equal(f.T, want, []bool{<-yields, <-yields, <-yields}, command)
		})
	}
}

func TestMerger_LimitsRequest(t *testing.T) {
	for count, commits := range map[int]int64{engine.MaxMergedOps: 1, engine.MaxMergedOps + 1: 2} {
		redistest.Run(t, func(f *redistest.Fixture) {
			mergeEagerly(f)
			var commands []string
			for i := range count {
				commands = append(commands, fmt.Sprint("INCR ", i))
			}
			redistest.JoinReplies(sendTogether(f, commands...))
			require.Equal(f.T, commits, f.Commits.Load())
		})
	}
}

func TestMerger_IsolatesStuckRead(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		mergeEagerly(f)
		f.Intercept(func(ctx context.Context, t *kv.Txn) error {
			if slices.ContainsFunc(t.Then, func(op kv.Op) bool { return op.Key == "stuck" }) {
				return redistest.WaitForPrimary(ctx)
			}
			return nil
		})

		for _, delay := range []time.Duration{engine.MaxMergedReadTime, 0} {
			start := time.Now()
			require.Equal(f.T, "nil", <-sendTogether(f, "GET stuck", "GET other")[1])
			require.InDelta(f.T, delay, time.Since(start), float64(4*mergeLatency))
		}
	})
}

func TestMerger_PausesAfterLargeRead(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		mergeEagerly(f)
		f.Write(executor.PutOp("large", strings.Repeat("v", engine.MaxMergedReadBytes), 0))
		for _, requests := range []int64{1, 2, 1} {
			redistest.JoinReplies(sendTogether(f, "GET large", "GET other"))
			require.Equal(f.T, 1+requests, f.Reads.Swap(0))
			time.Sleep(engine.MergePause / 2)
		}
	})
}

// The first command keeps the merger or the committer busy, so the others share a request.
func TestClosedConnection_DoesNotAffectSharedRequest(t *testing.T) {
	for _, format := range []string{"INCR %s", redistest.IncrementScript("%s")} {
		redistest.Run(t, func(f *redistest.Fixture) {
			mergeEagerly(f)
			f.StartOutage(time.Second)
			var replies []<-chan string
			for _, key := range []string{"a", "b", "c"} {
				replies = append(replies, f.Connect().DoAsync(fmt.Sprintf(format, key)))
				synctest.Wait()
				f.Connect().SendAndClose(fmt.Sprintf(format, "abandoned-"+key) + "\n")
			}

			for _, r := range replies {
				require.Equal(f.T, "1", <-r)
			}
			time.Sleep(time.Second)
			require.Equal(f.T, `["a" "b" "c"]`, f.Connect().Do("KEYS *"))
		})
	}
}

// An absolute expiry is sent as a TTL, so the members of a merged request that has grown too old must compute theirs again.
func TestMerger_DoesNotResendStaleWrites(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		mergeEagerly(f)
		recovery := time.Now().Add(time.Minute)
		f.Intercept(func(ctx context.Context, _ *kv.Txn) error {
			time.Sleep(time.Until(recovery))
			if !routing.WantedFuncFromContext(ctx)(recovery) {
				return routing.ErrWithdrawn
			}
			return nil
		})

		expiry := fmt.Sprint(" EXAT ", recovery.Unix()+100)
		require.Equal(f.T, "OK; OK", redistest.JoinReplies(sendTogether(f, "SET a 1"+expiry, "SET b 1"+expiry)))
		require.Equal(f.T, "100; 100", f.Connect().Do("TTL a", "TTL b"))
	})
}
