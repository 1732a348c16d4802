package consensus

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

func TestCheckPeersWitness_ReportsMismatchWithRegistry(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(t *testing.T, f *fixture) {
		m1, _ := startPairWithWitness(f)
		require.NoError(t, m1.checkPeersWitness())

		f.stop("m2")
		m2 := f.openWith("m2", "m2", []Peer{{"m1", "m1:80"}, {"m2", "m2:80"}, {"a-vote", "https://other/votes"}})
		f.run(m2)
		require.ErrorContains(t, m2.checkPeersWitness(), "the registry has a-vote="+bucketURL)

		time.Sleep(3 * roundInterval)
		require.NoError(t, m1.Remove(t.Context(), "a-vote"))
		require.ErrorContains(t, m1.checkPeersWitness(), "understudy monitor add a-vote "+bucketURL)
	})
}
