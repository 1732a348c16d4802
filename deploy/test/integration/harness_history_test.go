package integration

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/history"
)

// Shared keys are read and written by all load writers, with a unique value for each write.
const (
	sharedPrefix = "shared-"
	sharedKeys   = 3
	// sharedKeyTimeout is the timeout for an operation on a shared key, after which its outcome is unknown.
	sharedKeyTimeout = 2 * time.Second
)

// accessSharedKey writes a shared key through via or reads one from readAddr, depending on step.
func (c *cluster) accessSharedKey(via, readAddr, value string, step int) {
	c.accessSharedKeyWithin(sharedKeyTimeout, via, readAddr, value, step)
}

// accessSharedKeyWithin is like accessSharedKey, but takes a timeout and returns the response.
func (c *cluster) accessSharedKeyWithin(timeout time.Duration, via, readAddr, value string, step int) response {
	key := fmt.Sprint(sharedPrefix, step%sharedKeys)
	if step%2 == 0 {
		call := c.ledger.shared.Begin(history.Operation{Kind: history.Write, Key: key, Value: value})
		resp := c.http.sendWithin(timeout, http.MethodPut, via+"/v1/kv/"+key, value)
		if code := resp.code(); code == "" {
			call.Done()
		} else if code != problem.OutcomeUnknown && code != noResponse {
			call.NotApplied()
		}
		return resp
	}
	call := c.ledger.shared.Begin(history.Operation{Kind: history.Read, Key: key})
	resp := c.http.sendWithin(timeout, http.MethodGet, readAddr+"/v1/kv/"+key, "")
	switch {
	case resp.err != nil:
	case resp.status == http.StatusOK:
		call.Returned(string(resp.body))
	case resp.status == http.StatusNotFound:
		call.Returned("")
	}
	return resp
}

// checkShared checks that the history of the shared keys, followed by a read of state, is linearizable.
func (l *ledger) checkShared(state map[string]string) {
	l.t.Helper()
	for _, key := range l.shared.Keys() {
		l.shared.Begin(history.Operation{Kind: history.Read, Key: key}).Returned(state[key])
	}
	require.Empty(l.t, l.shared.Check(0).Violations)
}

// The history recorded by a load must expose both a stale read and a lost write.
func TestHistory_DetectsStaleReadAndLostWrite(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		l := c.startLoad("load", 3)
		time.Sleep(time.Second)
		l.stop()
		require.Greater(t, c.ledger.shared.Len(), scaledCount(100))
		c.verify()
		c.ledger.shared.Begin(history.Operation{Kind: history.Read, Key: sharedPrefix + "0"}).Returned("load-0-0")
		c.ledger.shared.Begin(history.Operation{Kind: history.Read, Key: sharedPrefix + "1"}).Returned("")
		violations := c.ledger.shared.Check(0).Violations
		require.Len(t, violations, 2)
		require.Contains(t, violations[0], "cannot linearize read load-0-0")
		require.Contains(t, violations[1], "cannot linearize read nothing")
	})
}
