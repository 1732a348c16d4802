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
func (s *scene) from(name string, least kv.Revision) (node string, err error) {
	return s.asks(name, &kv.RangeRequest{Key: "k", Least: least})
}

// mayRead makes a node the best standby, and lets the client learn it; "": there is none.
func (s *scene) mayRead(standby string) {
	s.change(func() { s.standby = standby })
	synctest.Wait()
}

func (s *scene) asks(name string, q *kv.RangeRequest) (node string, err error) {
	res, err := s.Replicas.Range(s.t.Context(), name, q)
	if err != nil {
		return "", err
	}
	return res.Node, nil
}

func TestReplicasByName(t *testing.T) {
	play(t, atNode("c"), func(t *testing.T, s *scene) {
		s.names("a")
		s.mayRead("b")
		for name, want := range map[string]string{"primary": "a", "standby": "b", "a": "a", "b": "b", "c": "c"} {
			node, err := s.from(name, 0)
			require.NoError(t, err)
			require.Equal(t, want, node, name)
		}
		_, err := s.from("x", 0)
		requireProblem(t, err, problem.NotFound, `no node is named "x"; the nodes are: a, b, c`)

		// What is read is not older than what was answered here before.
		for range 5 {
			_, err = s.put("v")
			require.NoError(t, err)
		}
		for least, want := range map[kv.Revision]kv.Revision{0: 6, 5: 6, 7: 7} {
			_, err = s.from("b", least)
			require.NoError(t, err)
			require.Equal(t, kv.Stale, s.nodes["b"].read.Level)
			require.Equal(t, want, s.nodes["b"].read.Least)
		}

		// An earlier revision need not be newer than that.
		for _, name := range []string{"b", "standby"} {
			_, err = s.asks(name, &kv.RangeRequest{Key: "k", At: 3})
			require.NoError(t, err)
			require.Equal(t, kv.Stale, s.nodes["b"].read.Level)
			require.EqualValues(t, 3, s.nodes["b"].read.Least)
		}

		s.does("b", drops)
		_, err = s.from("b", 0)
		requireProblem(t, err, problem.NoPrimary, "b did not answer")
		s.does("b", hangs)
		began := time.Now()
		_, err = s.from("b", 0)
		requireProblem(t, err, problem.NoPrimary, "b did not answer")
		require.Equal(t, DefaultHold, time.Since(began))
	})
}

// A session read is never older than its revision, whichever replica answers it.
func TestASessionReadOfANamedReplica(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.names("a")
		s.mayRead("b")
		_, err := s.put("v")
		require.NoError(t, err)
		for _, name := range []string{"b", "standby"} {
			_, err = s.asks(name, &kv.RangeRequest{Key: "k", Level: kv.Session, Least: 2})
			require.NoError(t, err)
			require.Equal(t, kv.Session, s.nodes["b"].read.Level)
			require.EqualValues(t, 2, s.nodes["b"].read.Least)

			before := len(s.asked("b"))
			_, err = s.asks(name, &kv.RangeRequest{Key: "k", Level: kv.Session, Least: 3})
			requireProblem(t, err, problem.BadRequest, "revision 3 is still to come: the map is at 2")
			require.Len(t, s.asked("b"), before, "it would wait for the hold")
		}

		// Without a primary the replica itself waits for the revision.
		s.names("")
		synctest.Wait()
		_, err = s.asks("b", &kv.RangeRequest{Key: "k", Level: kv.Session, Least: 3})
		require.NoError(t, err)
		require.EqualValues(t, 3, s.nodes["b"].read.Least)
	})
}

func TestASessionReadSaysWhichRevisionTheStandbyLacks(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.names("a")
		s.mayRead("b")
		_, err := s.put("v")
		require.NoError(t, err)
		s.does("b", hangs)
		_, err = s.asks("standby", &kv.RangeRequest{Key: "k", Level: kv.Session, Least: 2})
		requireProblem(t, err, problem.NoPrimary, "the standby b has not reached revision 2")
	})
}

// A reader of a standby waits through a failover, and not for a standby to be started.
func TestTheStandbyMayBeAnotherOne(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.mayRead("a")
		s.does("a", refuses)
		go func() {
			time.Sleep(standbyWait / 2)
			s.change(func() { s.standby = "b" })
		}()
		node, err := s.from("standby", 0)
		require.NoError(t, err)
		require.Equal(t, "b", node)

		s.does("b", says(problem.BadRequest))
		_, err = s.from("standby", 0)
		requireProblem(t, err, problem.BadRequest, "so it is")
		s.mayRead("")
		began := time.Now()
		_, err = s.from("standby", 0)
		requireProblem(t, err, problem.NoPrimary, "no standby can be reached now")
		require.Equal(t, standbyWait, time.Since(began))
	})
}

// Where more replicas are asked than connections are kept to, what was not answered is asked
// again.
func TestAConnectionThatMakesRoomForOthers(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.change(func() {
			for i := range maxReplicas {
				name := fmt.Sprint("x", i)
				s.nodes[name] = &node{scene: s, name: name, ready: yes, act: answers}
			}
		})
		s.does("a", inTurn(hangs, answers))
		done := make(chan error, 1)
		go func() {
			_, err := s.from("a", 0)
			done <- err
		}()
		synctest.Wait()
		for i := range maxReplicas {
			_, err := s.from(fmt.Sprint("x", i), 0)
			require.NoError(t, err)
		}
		require.NoError(t, <-done)
		require.Len(t, s.asked("a"), 2)
		synctest.Wait()
		require.Equal(t, maxReplicas, s.left)

		s.does("a", hangs)
		go func() {
			_, err := s.from("a", 0)
			done <- err
		}()
		synctest.Wait()
		s.Replicas.end()
		requireProblem(t, <-done, problem.NoPrimary, "this process is stopping")
		synctest.Wait()
		require.Equal(t, maxReplicas+2, s.left)
	})
}

// Nothing is left of an old primary, or of the last one after Run.
func TestWhatIsLeftOfAnOldPrimary(t *testing.T) {
	var after *scene
	play(t, nil, func(t *testing.T, s *scene) {
		after = s
		for i, name := range []string{"a", "b", "a", "b"} {
			s.names(name)
			synctest.Wait()
			began := time.Now()
			_, err := s.get()
			require.NoError(t, err)
			require.Zero(t, time.Since(began))
			require.Equal(t, i, s.left)
		}
		require.Len(t, s.asked("b"), 2)
	})
	require.Equal(t, 4, after.left)
	_, err := after.Client.Range(context.Background(), &kv.RangeRequest{Key: "k"})
	requireProblem(t, err, problem.NoPrimary, "this process is stopping")
}
