package bubble

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// servesNoClient requires that a client which knows the id of a map gets no answer to any kind of request.
func (a *archivist) servesNoClient(name string) {
	t, id := a.c.t, a.c.allMaps()[name].Map
	t.Helper()
	s, end := a.Primary(id)
	defer end()
	refuses := func(what string, ask func(context.Context) error) {
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		err := ask(ctx)
		require.Error(t, err, "%s of map %s", what, name)
		require.NotEqual(t, problem.BadRequest, problem.CodeOf(err), "%v", err)
	}
	for _, level := range []kv.Level{kv.Linearizable, kv.Stale} {
		refuses("a read", func(ctx context.Context) error {
			_, err := s.Range(ctx, &kv.RangeRequest{Map: id, Key: "k", Level: level})
			return err
		})
	}
	refuses("a write", func(ctx context.Context) error {
		_, err := s.Txn(ctx, &kv.Txn{Map: id, Then: []kv.Op{{Kind: kv.OpPut, Key: "lock"}}})
		return err
	})
}

func TestALostMapServesNoClientUntilItIsRestored(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	level0 := levels{}.options()
	level0.monitors, level0.copies = 1, 2
	for _, o := range []clusterOptions{two(), level0} {
		inBubble(t, o, func(t *testing.T, c *cluster) {
			a := c.archivist()
			file := a.savedAndWritten()
			c.replaceMachines("app3", "app4")
			waiting := make(chan string, 1)
			a.Progress = func(verb, name string, _, _ int) {
				if verb != "checking" {
					return
				}
				a.servesNoClient(name)
				if name == protocol.DefaultMapName {
					go func() { waiting <- c.read(name, "k") }()
					time.Sleep(100 * time.Millisecond)
				}
			}
			a.restore(file, forced())
			require.Equal(t, "saved", <-waiting)
			require.Equal(t, []string{"default", "orders"}, c.mapNames())
		})
	}
}
