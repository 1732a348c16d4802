package server_test

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// clusterCommands has a command for each path to the cluster, and its reply in an empty map.
var clusterCommands = map[string]string{
	"GET a":       "nil",
	"INCR a":      "1",
	"RPUSH a x":   "1",
	"BLPOP a 1":   "nil",
	"DBSIZE":      "0",
	"FLUSHDB":     "OK",
	"WATCH a":     "OK",
	"SUBSCRIBE a": `["subscribe" "a" 1]`,
}

func TestOutage_DelaysCommandsAndCountsAsFailure(t *testing.T) {
	const outage = 150 * time.Second
	for command, want := range clusterCommands {
		redistest.Run(t, func(f *redistest.Fixture) {
			start := time.Now()
			f.StartOutage(outage)
			reply := f.Connect().DoAsync("SELECT 1", command)

			time.Sleep(redistest.Timeout - time.Millisecond)
			for failures := range int64(3) {
				require.Equal(f.T, failures, f.FailedCommands.Load(), command)
				time.Sleep(redistest.Timeout)
			}

			require.Equal(f.T, "OK; "+want, <-reply)
			require.InDelta(f.T, outage, time.Since(start), float64(time.Second), command)
		})
	}
}

func TestOutage_KeepsLongPipelineInOrder(t *testing.T) {
	const count = 5000
	redistest.Run(t, func(f *redistest.Fixture) {
		f.StartOutage(time.Minute)
		c := f.Connect()
		c.Send(strings.Repeat("INCR a\n", count))
		for i := range count {
			require.Equal(f.T, strconv.Itoa(i+1), c.Read())
		}
	})
}

// The requests never return, as when a commit waits for its outcome.
func TestOutage_FreesConnectionsOfDepartedClients(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Intercept(func(ctx context.Context, _ *kv.Txn) error {
			select {
			case <-ctx.Done():
			case <-f.T.Context().Done():
			}
			return problem.Errorf(problem.NoPrimary, "canceled")
		})
		for command := range clusterCommands {
			f.Connect().SendAndClose("SELECT 1\n" + command + "\n")
		}
		f.Connect().SendAndClose(redistest.Encode("RPUSH", "a", strings.Repeat("x", 1<<20)))

		time.Sleep(10 * time.Second)
		require.Contains(f.T, f.Connect().Do("INFO clients"), "connected_clients:1\r")
		synctest.Wait()
		require.Zero(f.T, f.Server.MemoryUsed())
	})
}

func TestBlockedConnection_NoticesDepartureImmediately(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Send("BLPOP q 0\n")
		time.Sleep(1500 * time.Millisecond)
		c.SendAndClose("PING\n")

		time.Sleep(time.Millisecond)
		require.Contains(f.T, f.Connect().Do("INFO clients"), "connected_clients:1\r")
	})
}
