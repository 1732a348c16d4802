package web

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestPlaces(t *testing.T) {
	p := Places{What: "watches", Most: 3}
	for range 3 {
		require.NoError(t, p.Enter("ann"))
	}
	err := p.Enter("ann")
	require.Equal(t, problem.Overloaded, problem.CodeOf(err))
	require.EqualError(t, err, "ann has 3 watches: that is the most for one client")
	require.NoError(t, p.Enter("ben"))
	for range 10 {
		require.NoError(t, p.Enter(""), "not of one client")
	}
	p.Leave("ann")
	require.NoError(t, p.Enter("ann"))
	for range 3 {
		p.Leave("ann")
	}
	p.Leave("ben")
	p.Leave("")
	require.Empty(t, p.taken)
}
