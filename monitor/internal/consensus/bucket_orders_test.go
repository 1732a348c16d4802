package consensus

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// This file has rare orders of events beside a bucket.

// happensWithin waits until a condition holds, and reports whether it did in time.
func happensWithin(limit time.Duration, condition func() bool) bool {
	for began := time.Now(); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) >= limit {
			return false
		}
	}
	return true
}

func TestMonitorsThatStartWithoutTheBucketShareLater(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.bucket.isAway = true
		m1, _ := f.startBesideBucket("m1"), f.startBesideBucket("m2")
		time.Sleep(5 * time.Second)
		f.bucket.change(func() { f.bucket.isAway = false })
		require.True(t, happensWithin(10*time.Second, func() bool { return len(f.inObject(m1)) == 2 }))
	})
}
