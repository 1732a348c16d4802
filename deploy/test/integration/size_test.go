package integration

import (
	"testing"
	"time"

	"understudy.example/pkg/testkit/testsize"
)

// shortSizeFactor is the factor by which the short size reduces the requests of a load, and the cases of a
// large table. A test costs about what its requests cost: an idle cluster is cheap.
const shortSizeFactor = 4

// paced returns the time between two requests of a load, given that time at the full size.
func paced(full time.Duration) time.Duration { return testsize.Choose(shortSizeFactor*full, full) }

// scaledCount returns the number of requests that a paced load makes, given that number at the full size.
func scaledCount(full int) int { return testsize.Choose(full/shortSizeFactor, full) }

// variants returns a replacement of t.Run for the cases of a large table. The short size runs one
// of every four cases. Its position among the four rotates, so that a table made by nested loops
// does not always get the same inner value.
func variants(t *testing.T) func(name string, test func(*testing.T)) {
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
