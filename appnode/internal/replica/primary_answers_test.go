package replica

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
)

func TestOneClientLeavesRoomForTheAnswersOfOthers(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("first", "v")
		a.replica.opts.AnswerBytes = 20 * store.MinAnswerCost // The writer is idle.
		send := func(m *member, address string, session byte, serial, lowest uint64) outcome {
			id := kv.ID{Session: kv.SessionID{session}, Birth: 1, Serial: serial, Lowest: lowest}
			return <-m.beginAs(t.Context(), address, as(id, put("k", fmt.Sprint(serial))))
		}
		for serial := range uint64(8) {
			require.NoError(t, send(a, "ann", 1, serial+1, 0).err)
		}
		require.Equal(t, problem.Overloaded, send(a, "ann", 1, 9, 0).code())
		require.NoError(t, send(a, "ben", 2, 1, 0).err)
		require.NoError(t, send(a, "ann", 3, 1, 1).err, "the id of a process")

		time.Sleep(store.AnswerRetention + time.Second)
		last := as(kv.ID{Key: "last"}, put("k", "last"))
		require.NoError(t, (<-a.begin(last)).err, "the writer lets the expired answers go")
		require.EqualValues(t, store.MinAnswerCost, a.state().AnswerBytes())
		f.sameState(a, b)
		f.registry.promote("b", "a")
		f.eventually("the takeover", func() bool { return b.replica.Status().Serving })
		require.True(t, (<-b.begin(last)).Repeated)
	})
}
