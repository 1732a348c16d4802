package redis

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// mergeEagerly makes merging independent of the scheduler.
func (f *fixture) mergeEagerly() {
	f.latency = time.Millisecond
	f.server.merger.yield = func() { time.Sleep(time.Microsecond) }
}

// sendTogether sends each command on its own connection while another request is in flight.
func (f *fixture) sendTogether(commands ...string) (replies []<-chan string) {
	f.connect().doAsync("GET unrelated")
	for _, command := range commands {
		synctest.Wait()
		replies = append(replies, f.connect().doAsync(command))
	}
	return replies
}

func joinReplies(replies []<-chan string) string {
	var texts []string
	for _, r := range replies {
		texts = append(texts, <-r)
	}
	return strings.Join(texts, "; ")
}

func TestMerger_GivesEachConnectionItsReply(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.mergeEagerly()
		require.Equal(f.t, "OK; 5; nil", joinReplies(f.sendTogether("MSET a x b 2", "INCRBY c 5", "SET d 1 XX")))
		require.Equal(f.t, `["x" "2"]; 0; "5"`, joinReplies(f.sendTogether("MGET a b", "EXISTS d", "GET c")))
		require.EqualValues(f.t, 1, f.commits.Load())
		require.EqualValues(f.t, 1+2, f.reads.Load())
		require.EqualValues(f.t, 6+2, f.commands.Load())

		require.Equal(f.t, "3; -"+string(replyNotInteger), joinReplies(f.sendTogether("INCR b", "INCR a")))
		require.Contains(f.t, []string{"1; 0", "0; 1"}, joinReplies(f.sendTogether("SETNX lock 1", "SETNX lock 2")))
	})
}

func TestMerger_LimitsBundle(t *testing.T) {
	for count, commits := range map[int]int64{maxBundleOps: 1, maxBundleOps + 1: 2} {
		withFixture(t, func(f *fixture) {
			f.mergeEagerly()
			var commands []string
			for i := range count {
				commands = append(commands, fmt.Sprint("INCR ", i))
			}
			joinReplies(f.sendTogether(commands...))
			require.Equal(f.t, commits, f.commits.Load())
		})
	}
}

func TestMerger_IsolatesStuckRead(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.mergeEagerly()
		f.intercept = func(ctx context.Context, t *kv.Txn) error {
			if slices.ContainsFunc(t.Then, func(op kv.Op) bool { return op.Key == "stuck" }) {
				return waitForPrimary(ctx)
			}
			return nil
		}

		for _, delay := range []time.Duration{maxMergedReadTime, 0} {
			start := time.Now()
			require.Equal(f.t, "nil", <-f.sendTogether("GET stuck", "GET other")[1])
			require.InDelta(f.t, delay, time.Since(start), float64(4*f.latency))
		}
	})
}

func TestMerger_PausesAfterLargeRead(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.mergeEagerly()
		f.write(putOp("large", strings.Repeat("v", maxMergedReadBytes), 0))
		for _, requests := range []int64{1, 2, 1} {
			joinReplies(f.sendTogether("GET large", "GET other"))
			require.Equal(f.t, 1+requests, f.reads.Swap(0))
			time.Sleep(mergePause / 2)
		}
	})
}
