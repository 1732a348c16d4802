//go:build !full

package redis

import (
	"testing"

	"understudy.example/pkg/testkit/testsize"
)

func TestRedisTracking_NeedsBuildTag(t *testing.T) { testsize.RequireBuildTag(t) }
