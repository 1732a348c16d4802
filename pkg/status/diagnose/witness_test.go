package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLogBehindWitness_ReplacesBucketOnlyIfBothAreBehind(t *testing.T) {
	c := healthy()
	addWitness(&c)
	c.Monitors[2].InSync = []string{"m1", "m2"}
	fallBehind := func(i int) {
		c.Monitors[i].WitnessFault = "any text"
		c.Monitors[i].LogBehindWitness = true
	}

	fallBehind(1)
	require.Contains(t, Check(c, now)[0].NextStep, "wait until this one has caught up")
	require.Empty(t, Check(c, now)[0].Command)

	fallBehind(0)
	causes := Check(c, now).RootCauses()
	require.Len(t, causes, 1)
	require.Equal(t, "understudy monitor remove vote && understudy monitor add vote https://s3.example.org/votes/shop", causes[0].Command)

	// The machines stopped one after the other, so the bucket lists only the second.
	c.Monitors[2].InSync = []string{"m2"}
	c.Monitors[0].LogBehindWitness = false
	c.Monitors[0].WitnessPending = true
	require.Equal(t, causes, Check(c, now).RootCauses())
}

func TestUnsafeBucket_IsReplaced(t *testing.T) {
	c := healthy()
	addWitness(&c)
	c.Monitors[0].WitnessFault = "any text"
	require.Empty(t, Check(c, now).RootCauses()[0].Command, "an inconclusive test")

	c.Monitors[0].BucketUnsafe = true
	cause := Check(c, now).RootCauses()[0]
	require.Equal(t, WitnessUnusable, cause.Code)
	require.Equal(t, "understudy monitor remove vote && understudy monitor add vote https://HOST/BUCKET/PREFIX", cause.Command)
}
