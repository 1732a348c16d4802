package routing

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// readFrom reads from the named replica and returns the node that served the read.
func (f *fixture) readFrom(name string, minRevision kv.Revision) (node string, err error) {
	return f.rangeFrom(name, &kv.RangeRequest{Key: "k", MinRevision: minRevision})
}

// setStandby makes a node the preferred standby and waits for the client to notice. An empty name means no standby.
func (f *fixture) setStandby(standby string) {
	f.change(func() { f.standby = standby })
	synctest.Wait()
}

func (f *fixture) rangeFrom(name string, q *kv.RangeRequest) (node string, err error) {
	res, err := f.Replicas.Range(f.t.Context(), name, q)
	if err != nil {
		return "", err
	}
	return res.Node, nil
}

func TestReplicas_ReadByName(t *testing.T) {
	withFixture(t, withLocalReplica("c"), func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		f.setStandby("b")
		for name, want := range map[string]string{"primary": "a", "standby": "b", "a": "a", "b": "b", "c": "c"} {
			node, err := f.readFrom(name, 0)
			require.NoError(t, err)
			require.Equal(t, want, node, name)
		}
		_, err := f.readFrom("x", 0)
		requireProblem(t, err, problem.NotFound, `unknown node "x"; the nodes are: a, b, c`)

		// A read is never older than a response that this client has already returned.
		for range 5 {
			_, err = f.put("v")
			require.NoError(t, err)
		}
		for minRevision, want := range map[kv.Revision]kv.Revision{0: 6, 5: 6, 7: 7} {
			_, err = f.readFrom("b", minRevision)
			require.NoError(t, err)
			require.Equal(t, kv.Stale, f.nodes["b"].lastRead.Consistency)
			require.Equal(t, want, f.nodes["b"].lastRead.MinRevision)
		}

		// A historical read only requires its own revision.
		for _, name := range []string{"b", "standby"} {
			_, err = f.rangeFrom(name, &kv.RangeRequest{Key: "k", At: 3})
			require.NoError(t, err)
			require.Equal(t, kv.Stale, f.nodes["b"].lastRead.Consistency)
			require.EqualValues(t, 3, f.nodes["b"].lastRead.MinRevision)
		}

		f.setBehavior("b", dropsRequest)
		_, err = f.readFrom("b", 0)
		requireProblem(t, err, problem.NoPrimary, "b did not respond")
		f.setBehavior("b", hangs)
		start := time.Now()
		_, err = f.readFrom("b", 0)
		requireProblem(t, err, problem.NoPrimary, "b did not respond")
		require.Equal(t, DefaultRequestTimeout, time.Since(start))
	})
}

// A session read is never older than its revision, whichever replica serves it.
func TestReplicas_HonorSessionRevision(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		f.setStandby("b")
		_, err := f.put("v")
		require.NoError(t, err)
		for _, name := range []string{"b", "standby"} {
			_, err = f.rangeFrom(name, &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 2})
			require.NoError(t, err)
			require.Equal(t, kv.Session, f.nodes["b"].lastRead.Consistency)
			require.EqualValues(t, 2, f.nodes["b"].lastRead.MinRevision)

			before := len(f.requests("b"))
			_, err = f.rangeFrom(name, &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 3})
			requireProblem(t, err, problem.BadRequest, "revision 3 is in the future: the map is at 2")
			require.Len(t, f.requests("b"), before, "the replica would block until the request timeout")
		}

		// Without a primary, the replica itself waits for the revision.
		f.setPrimary("")
		synctest.Wait()
		_, err = f.rangeFrom("b", &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 3})
		require.NoError(t, err)
		require.EqualValues(t, 3, f.nodes["b"].lastRead.MinRevision)
	})
}

func TestReplicas_ReportRevisionMissingOnStandby(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		f.setStandby("b")
		_, err := f.put("v")
		require.NoError(t, err)
		f.setBehavior("b", hangs)
		_, err = f.rangeFrom("standby", &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 2})
		requireProblem(t, err, problem.NoPrimary, "standby b has not reached revision 2")
	})
}

// A standby read waits through a failover, but not for a new standby to be started.
func TestReplicas_FollowStandbyChange(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setStandby("a")
		f.setBehavior("a", refusesConn)
		go func() {
			time.Sleep(standbyTimeout / 2)
			f.change(func() { f.standby = "b" })
		}()
		node, err := f.readFrom("standby", 0)
		require.NoError(t, err)
		require.Equal(t, "b", node)

		f.setBehavior("b", failsWith(problem.BadRequest))
		_, err = f.readFrom("standby", 0)
		requireProblem(t, err, problem.BadRequest, "injected error")
		f.setStandby("")
		start := time.Now()
		_, err = f.readFrom("standby", 0)
		requireProblem(t, err, problem.NoPrimary, "no standby is reachable")
		require.Equal(t, standbyTimeout, time.Since(start))
	})
}

// Reading from more than maxReplicas replicas evicts a connection, and its pending requests are retried.
func TestReplicas_RetryAfterConnectionEviction(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.change(func() {
			for i := range maxReplicas {
				name := fmt.Sprint("x", i)
				f.nodes[name] = &node{fixture: f, name: name, probe: probeServing, behavior: responds}
			}
		})
		f.setBehavior("a", sequence(hangs, responds))
		done := make(chan error, 1)
		go func() {
			_, err := f.readFrom("a", 0)
			done <- err
		}()
		synctest.Wait()
		for i := range maxReplicas {
			_, err := f.readFrom(fmt.Sprint("x", i), 0)
			require.NoError(t, err)
		}
		require.NoError(t, <-done)
		require.Len(t, f.requests("a"), 2)
		synctest.Wait()
		require.Equal(t, maxReplicas, f.closedConns)

		f.setBehavior("a", hangs)
		go func() {
			_, err := f.readFrom("a", 0)
			done <- err
		}()
		synctest.Wait()
		f.Replicas.close()
		requireProblem(t, <-done, problem.NoPrimary, "this process is stopping")
		synctest.Wait()
		require.Equal(t, maxReplicas+2, f.closedConns)
	})
}

// The connection to a former primary is closed, and so is the last connection when Run returns.
func TestClient_ClosesConnectionsToFormerPrimaries(t *testing.T) {
	var after *fixture
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		after = f
		for i, name := range []string{"a", "b", "a", "b"} {
			f.setPrimary(name)
			synctest.Wait()
			start := time.Now()
			_, err := f.get()
			require.NoError(t, err)
			require.Zero(t, time.Since(start))
			require.Equal(t, i, f.closedConns)
		}
		require.Len(t, f.requests("b"), 2)
	})
	require.Equal(t, 4, after.closedConns)
	_, err := after.Client.Range(context.Background(), &kv.RangeRequest{Key: "k"})
	requireProblem(t, err, problem.NoPrimary, "this process is stopping")
}
