package proxy

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestLoginCheck_ChangesOnlyOnEvidence(t *testing.T) {
	rejected := problem.Errorf(problem.Unauthenticated, "wrong password")
	timeout := context.DeadlineExceeded

	var c loginCheck
	for i, step := range []struct {
		results []error
		want    error
	}{
		{[]error{timeout, timeout}, nil},
		{[]error{nil, rejected}, rejected},
		{[]error{timeout, timeout}, rejected},
		{nil, rejected},
		{[]error{nil, timeout}, nil},
	} {
		c.record(step.results)
		require.Equal(t, step.want, c.rejection, "step %d", i)
	}
}
