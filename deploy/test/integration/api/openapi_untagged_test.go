//go:build !full

package api

import (
	"testing"

	"understudy.example/pkg/testkit/testsize"
)

func TestOpenAPI_NeedsBuildTag(t *testing.T) { testsize.RequireBuildTag(t) }
