package quota

import (
	"testing"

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
}
