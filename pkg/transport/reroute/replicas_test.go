package reroute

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

// from reads the copy of a replica.
func (f *fixture) from(name string, least kv.Revision) (node string, err error) {
	return f.asks(name, &kv.RangeRequest{Key: "k", MinRevision: least})
}

// mayRead makes a node the best standby, and lets the client learn it; "": there is none.
func (f *fixture) mayRead(standby string) {
	f.change(func() { f.standby = standby })
	synctest.Wait()
}

func (f *fixture) asks(name string, q *kv.RangeRequest) (node string, err error) {
	res, err := f.Replicas.Range(f.t.Context(), name, q)
	if err != nil {
		return "", err
	}
	return res.Node, nil
}

func TestReplicasByName(t *testing.T) {
	play(t, atNode("c"), func(t *testing.T, f *fixture) {
		f.names("a")
		f.mayRead("b")
		for name, want := range map[string]string{"primary": "a", "standby": "b", "a": "a", "b": "b", "c": "c"} {
			node, err := f.from(name, 0)
			require.NoError(t, err)
			require.Equal(t, want, node, name)
		}
		_, err := f.from("x", 0)
		requireProblem(t, err, problem.NotFound, `unknown node "x"; the nodes are: a, b, c`)

		// What is read is not older than what was answered here before.
		for range 5 {
			_, err = f.put("v")
			require.NoError(t, err)
		}
		for least, want := range map[kv.Revision]kv.Revision{0: 6, 5: 6, 7: 7} {
			_, err = f.from("b", least)
			require.NoError(t, err)
			require.Equal(t, kv.Stale, f.nodes["b"].read.Consistency)
			require.Equal(t, want, f.nodes["b"].read.MinRevision)
		}

		// An earlier revision need not be newer than that.
		for _, name := range []string{"b", "standby"} {
			_, err = f.asks(name, &kv.RangeRequest{Key: "k", At: 3})
			require.NoError(t, err)
			require.Equal(t, kv.Stale, f.nodes["b"].read.Consistency)
			require.EqualValues(t, 3, f.nodes["b"].read.MinRevision)
		}

		f.does("b", drops)
		_, err = f.from("b", 0)
		requireProblem(t, err, problem.NoPrimary, "b did not respond")
		f.does("b", hangs)
		start := time.Now()
		_, err = f.from("b", 0)
		requireProblem(t, err, problem.NoPrimary, "b did not respond")
		require.Equal(t, DefaultRequestTimeout, time.Since(start))
	})
}

// A session read is never older than its revision, whichever replica answers it.
func TestASessionReadOfANamedReplica(t *testing.T) {
	play(t, nil, func(t *testing.T, f *fixture) {
		f.names("a")
		f.mayRead("b")
		_, err := f.put("v")
		require.NoError(t, err)
		for _, name := range []string{"b", "standby"} {
			_, err = f.asks(name, &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 2})
			require.NoError(t, err)
			require.Equal(t, kv.Session, f.nodes["b"].read.Consistency)
			require.EqualValues(t, 2, f.nodes["b"].read.MinRevision)

			before := len(f.asked("b"))
			_, err = f.asks(name, &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 3})
			requireProblem(t, err, problem.BadRequest, "revision 3 is in the future: the map is at 2")
			require.Len(t, f.asked("b"), before, "it would wait for the hold")
		}

		// Without a primary the replica itself waits for the revision.
		f.names("")
		synctest.Wait()
		_, err = f.asks("b", &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 3})
		require.NoError(t, err)
		require.EqualValues(t, 3, f.nodes["b"].read.MinRevision)
	})
}

func TestASessionReadSaysWhichRevisionTheStandbyLacks(t *testing.T) {
	play(t, nil, func(t *testing.T, f *fixture) {
		f.names("a")
		f.mayRead("b")
		_, err := f.put("v")
		require.NoError(t, err)
		f.does("b", hangs)
		_, err = f.asks("standby", &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 2})
		requireProblem(t, err, problem.NoPrimary, "standby b has not reached revision 2")
	})
}

// A reader of a standby waits through a failover, and not for a standby to be started.
func TestTheStandbyMayBeAnotherOne(t *testing.T) {
	play(t, nil, func(t *testing.T, f *fixture) {
		f.mayRead("a")
		f.does("a", refuses)
		go func() {
			time.Sleep(standbyTimeout / 2)
			f.change(func() { f.standby = "b" })
		}()
		node, err := f.from("standby", 0)
		require.NoError(t, err)
		require.Equal(t, "b", node)

		f.does("b", says(problem.BadRequest))
		_, err = f.from("standby", 0)
		requireProblem(t, err, problem.BadRequest, "so it is")
		f.mayRead("")
		start := time.Now()
		_, err = f.from("standby", 0)
		requireProblem(t, err, problem.NoPrimary, "no standby is reachable")
		require.Equal(t, standbyTimeout, time.Since(start))
	})
}

// Where more replicas are asked than connections are kept to, what was not answered is asked
// again.
func TestAConnectionThatMakesRoomForOthers(t *testing.T) {
	play(t, nil, func(t *testing.T, f *fixture) {
		f.change(func() {
			for i := range maxReplicas {
				name := fmt.Sprint("x", i)
				f.nodes[name] = &node{fixture: f, name: name, ready: yes, act: responds}
			}
		})
		f.does("a", inTurn(hangs, responds))
		done := make(chan error, 1)
		go func() {
			_, err := f.from("a", 0)
			done <- err
		}()
		synctest.Wait()
		for i := range maxReplicas {
			_, err := f.from(fmt.Sprint("x", i), 0)
			require.NoError(t, err)
		}
		require.NoError(t, <-done)
		require.Len(t, f.asked("a"), 2)
		synctest.Wait()
		require.Equal(t, maxReplicas, f.left)

		f.does("a", hangs)
		go func() {
			_, err := f.from("a", 0)
			done <- err
		}()
		synctest.Wait()
		f.Replicas.close()
		requireProblem(t, <-done, problem.NoPrimary, "this process is stopping")
		synctest.Wait()
		require.Equal(t, maxReplicas+2, f.left)
	})
}

// Nothing is left of an old primary, or of the last one after Run.
func TestWhatIsLeftOfAnOldPrimary(t *testing.T) {
	var after *fixture
	play(t, nil, func(t *testing.T, f *fixture) {
		after = f
		for i, name := range []string{"a", "b", "a", "b"} {
			f.names(name)
			synctest.Wait()
			start := time.Now()
			_, err := f.get()
			require.NoError(t, err)
			require.Zero(t, time.Since(start))
			require.Equal(t, i, f.left)
		}
		require.Len(t, f.asked("b"), 2)
	})
	require.Equal(t, 4, after.left)
	_, err := after.Client.Range(context.Background(), &kv.RangeRequest{Key: "k"})
	requireProblem(t, err, problem.NoPrimary, "this process is stopping")
}
