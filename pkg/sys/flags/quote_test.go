package flags

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestShellQuote_QuotesOnlySpecialCharacters(t *testing.T) {
	for value, want := range map[string]string{
		"/etc/my_shop-1.login": "/etc/my_shop-1.login",
		"":                     "''",
		"/my files/a":          "'/my files/a'",
		"$HOME;*":              "'$HOME;*'",
		"ada's":                `'ada'\''s'`,
		"a\n":                  "'a\n'",
	} {
		require.Equal(t, want, ShellQuote(value))
	}
}
