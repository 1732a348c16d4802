package understudy_test

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy"
)

func TestOpen_LoginFileExcludesOtherOptions(t *testing.T) {
	file := filepath.Join(t.TempDir(), "shop.login")
	for wantErr, o := range map[string]understudy.Options{
		"leave Monitors and Login empty":            {LoginFile: file, Monitors: []string{"m1:8080"}},
		"cannot be combined with other credentials": {LoginFile: file, SecretFile: "secret"},
		"read the login: open":                      {LoginFile: file},
	} {
		_, err := understudy.Open(o)
		require.ErrorContains(t, err, wantErr)
	}
}
