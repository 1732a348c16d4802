//go:build man

package cli

import (
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"

	"understudy.example/client/cli/framework"
)

// With the build tag man, the program writes its man pages to the directory in its first argument and exits. The tag
// keeps the Markdown renderer out of the released binary.
func init() {
	root := new(framework.Invocation).NewRoot(Commands(), "understudy", func(string) string { return "" })
	// Descriptions are rendered as Markdown, which would refill the table of the original forms. They get no pages of
	// their own, so their full descriptions replace it.
	root.Long, _, _ = strings.Cut(root.Long, "\n")
	for _, form := range Commands().OriginalForms.All() {
		c := form.Spec()
		root.Long += fmt.Sprintf("\n\n`%s -%s`\n\n%s.%s\n", root.Name(), c.Use, c.Short, c.Long)
	}
	root.Long += strings.Replace(fmt.Sprintf(framework.RootHelpFooter, root.Name()), "\nExit", "\n\nExit", 1)
	framework.Walk(root, func(c *cobra.Command) { c.Long = strings.ReplaceAll(c.Long, "*", `\*`) })
	if err := doc.GenManTree(root, &doc.GenManHeader{Section: "1", Source: "Understudy"}, os.Args[1]); err != nil {
		log.Fatal(err)
	}
	os.Exit(0)
}
