package understudy

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAMonitorThatHangsHoldsUpCloseOnlyBriefly(t *testing.T) {
	for failed, want := range []time.Duration{0, lastReport} {
		play(t, []string{"m1"}, func(t *testing.T, s *scene) {
			s.put("k")
			s.net.Freeze("m1")
			s.waited.add(uint64(failed), time.Second)
			began := time.Now()
			s.Close()
			require.Equal(t, want, time.Since(began))
		})
	}
}
