package libraries

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

// Two jobs of 5 MB are delayed, fail and are retried. One then succeeds, in Celery with a result of that size, and the other
// dies. On the way, the libraries store them in lists, hashes, sorted sets and messages.
func TestLargeJob_CompletesItsLife(t *testing.T) {
	testsize.FullOnly(t)
	f := newFixture(t)

	for _, name := range []string{"celery", "laravel", "sidekiq"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			q := newQueue(t, name)
			if q == nil {
				t.SkipNow()
			}
			q.start(t, []cluster.Proxy{f.proxy})

			for _, kind := range []string{"large-retried", "large-dead", "plain"} {
				require.NoError(t, q.enqueueKind(kind), kind)
			}
			q.drain(t)
			require.Equal(t, map[string]int{"0": 1, "1": 1, "2": 1}, q.completions(t))
		})
	}
}
