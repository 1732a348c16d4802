package quota

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestLimitPerClient(t *testing.T) {
	l := Limit{Name: "watches", PerClient: 3}
	for range 3 {
		require.NoError(t, l.Acquire("ann"))
	}
	err := l.Acquire("ann")
	require.Equal(t, problem.Overloaded, problem.CodeOf(err))
	require.EqualError(t, err, "ann has 3 watches: that is the most for one client")
	require.False(t, IsTotal(err))
	require.Equal(t, 3, l.Used(), "a refusal counts nothing")
	require.NoError(t, l.Acquire("ben"))
	for range 10 {
		require.NoError(t, l.Acquire(""), "not of one client")
	}
	l.Release("ann")
	require.NoError(t, l.Acquire("ann"))
	for range 3 {
		l.Release("ann")
	}
	l.Release("ben")
	l.Release("")
	require.Empty(t, l.byClient)
	require.Equal(t, 9, l.Used())
}

func TestLimitTotal(t *testing.T) {
	for _, clients := range [][]string{{"ann", "ann", "ben"}, {"", "", ""}, {"ann", "", "ben"}} {
		l := Limit{Name: "watches", Total: 3, PerClient: 2}
		for i, client := range clients {
			require.NoError(t, l.Acquire(client))
			require.Equal(t, i+1, l.Used())
		}
		for _, client := range []string{"ann", "cleo", ""} {
			err := l.Acquire(client)
			require.EqualError(t, err, "there are 3 watches: that is the most for all clients together")
			require.True(t, IsTotal(err))
			var refusal *problem.Error
			require.ErrorAs(t, err, &refusal)
			require.Equal(t, problem.Overloaded, refusal.Code)
			require.Equal(t, time.Second, refusal.RetryAfter)
		}
		require.Equal(t, 3, l.Used(), "a refusal counts nothing")

		l.Release(clients[0])
		require.NoError(t, l.Acquire("cleo"))
		require.Error(t, l.Acquire("cleo"))
		for _, client := range []string{clients[1], clients[2], "cleo"} {
			l.Release(client)
		}
		require.Zero(t, l.Used())
		require.Empty(t, l.byClient)
	}
}
