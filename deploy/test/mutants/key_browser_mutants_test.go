package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// keyBrowserMutants returns the mutants for the key browser's folders and escaped values.
func keyBrowserMutants() []mutant.Mutant {
	const folders, excerpt = "pkg/api/uiserver/folders.go", "pkg/api/uiserver/excerpt.go"
	return []mutant.Mutant{
		mutant.One("counting reads one key", folders, "Limit: 1,", "Limit: 0,"),
		mutant.One("a merged folder hides no key", folders, "len(others) == 0", "len(others) <= 1"),
		mutant.One("a half printable value is hex", excerpt, "2*printable > len(value)", "2*printable >= len(value)"),
	}
}

func TestKeyBrowserMutants(t *testing.T) {
	mutanttest.Run(t, keyBrowserMutants(), mutant.Trial{Package: "./pkg/api/uiserver", Tests: "^Test(Folders|Excerpt)_"}, nil)
}
