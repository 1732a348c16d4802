package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestExitWithGoRun_Succeeds(t *testing.T) {
	require.NoError(t, exitWithGoRun())
}
