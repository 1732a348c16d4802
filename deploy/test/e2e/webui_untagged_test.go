//go:build !full

package e2e

import (
	"testing"

	"understudy.example/pkg/testkit/testsize"
)

func TestWebUI_NeedsBuildTag(t *testing.T) { testsize.RequireBuildTag(t) }
