package main

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/setup"
	"understudy.example/pkg/transport/secure"
)

func TestNoErrorRepeatsAMisplacedToken(t *testing.T) {
	token := setup.Token{Secret: []string{secure.NewLine()}, Monitors: []string{"10.0.0.3:8080"}}.Text()
	for _, line := range []string{"T", "jion T", "token T", "join T T", "-join=T", "join -name T", "init -listen T", "help T"} {
		var errs strings.Builder
		Process{
			Args: strings.Fields(strings.ReplaceAll(line, "T", token)), Env: func(string) string { return "" },
			Stdout: io.Discard, Stderr: &errs,
		}.Run(t.Context())
		require.NotEmpty(t, errs.String(), line)
		require.NotContains(t, errs.String(), token[40:50], line)
	}
}
