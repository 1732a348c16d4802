package style

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/markdown"
)

var (
	commandSeparator   = regexp.MustCompile(`[\n|;]|&&| # .*`)
	leadingAssignments = regexp.MustCompile(`^[\s$(]*(?:\w+=(?:\$\([^)]*\)|"[^"]*"|\S)*\s*)*`)
	secretValue        = regexp.MustCompile(`(?i)\$\{?(?:\w*(?:password|secret|token|_auth)|REDIS_URL)(?:[^\w#]|$)` +
		`|\$\((?:cat|head|tail|<)[^)]*(?:password|secret|token)|://\w*:[^\s/]+@`)
)

// showsSecret reports whether a script passes something named like a secret as an argument of a program. Assignments
// and shell builtins do not appear in ps.
func showsSecret(script string) bool {
	for _, command := range commandSeparator.Split(strings.ReplaceAll(script, "\\\n", " "), -1) {
		program, arguments, _ := strings.Cut(leadingAssignments.ReplaceAllString(command, ""), " ")
		if !slices.Contains([]string{"echo", "export", "printf", "read"}, program) && secretValue.MatchString(arguments) {
			return true
		}
	}
	return false
}

func TestShowsSecret_TellsArgumentsFromEnvironment(t *testing.T) {
	for script, want := range map[string]bool{
		`rq worker --url "$REDIS_URL"`:             true,
		`A=1 etcdctl --user "app:${password}"`:     true,
		`curl --oauth2-bearer $(cat password)`:     true,
		`docker run -e URL=redis://:PASSWORD@host`: true,
		`RQ_REDIS_URL="$REDIS_URL" rq worker`:      false,
		`echo "Name: $password" | curl -H @-`:      false,
		`curl "${REDIS_URL##*@}"`:                  false,
	} {
		require.Equal(t, want, showsSecret(script), script)
	}
}

// Every user of a host can read the arguments of its processes.
func TestRecipes_KeepSecretsOutOfArguments(t *testing.T) {
	for _, pattern := range []string{"*.md", "*/*.md", "*/*/*.md", "*/*/*/*.md"} {
		paths, err := filepath.Glob(filepath.Join(root, pattern))
		require.NoError(t, err)
		require.NotEmpty(t, paths, pattern)

		for _, path := range paths {
			page, err := os.ReadFile(path)
			require.NoError(t, err)

			for _, block := range markdown.Blocks(string(page)) {
				if block.Language == "sh" || block.Language == "console" {
					require.False(t, showsSecret(block.Text), "%s: pass the secret in a variable, file or pipe:\n%s", path, block.Text)
				}
			}
		}
	}
}
