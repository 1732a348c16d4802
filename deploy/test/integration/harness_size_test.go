package integration

import (
	"testing"
	"time"

	"understudy.example/pkg/testkit/testsize"
)

// shortSizeFactor is the factor by which the short suite reduces request rates and the cases of large tables. Idle
// clusters are cheap, so requests dominate a test's cost.
const shortSizeFactor = 4

// scaledInterval returns the interval between a load's requests, given the interval in the full suite.
func scaledInterval(full time.Duration) time.Duration {
	return testsize.Choose(shortSizeFactor*full, full)
}

// scaledCount returns the number of requests of a paced load, given the number in the full suite.
func scaledCount(full int) int { return testsize.Choose(full/shortSizeFactor, full) }

// sampledRunner returns a substitute for t.Run that samples large tables. The short suite runs one case in each group of
// four, rotating its position so that tables built from nested loops do not always select the same inner value.
func sampledRunner(t *testing.T) func(name string, test func(*testing.T)) {
	count := 0
	return func(name string, test func(*testing.T)) {
		selected := count%shortSizeFactor == (count/shortSizeFactor)%shortSizeFactor
		count++
		t.Run(name, func(t *testing.T) {
			if !selected {
				testsize.FullOnly(t)
			}
			test(t)
		})
	}
}
