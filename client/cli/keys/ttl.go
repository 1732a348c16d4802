package keys

import (
	"context"
	"fmt"
	"time"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

// ttlCommand implements ttl.
type ttlCommand struct {
	key     string
	mapName string
}

func (c *ttlCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:     "ttl KEY",
		Short:   "Print the remaining TTL of a key, or none",
		MinArgs: 1,
		MapName: &c.mapName,
		Check:   c.check,
		Route:   framework.ToAny,
	}
}

func (c *ttlCommand) check(line framework.CommandLine) (err error) {
	c.key, err = kv.ParseKeyText(line.Operand())
	return err
}

// Run prints a key's remaining TTL, rounded down to seconds. The JSON form is that of the HTTP API.
func (c *ttlCommand) Run(ctx context.Context, s framework.Session) error {
	return s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		remaining, expires, err := client.TTL(ctx, c.key)
		if err != nil {
			return err
		}

		text := "none"
		object := map[string]string{}
		if expires {
			text = remaining.Truncate(time.Second).String()
			object["ttl"] = fmt.Sprintf("%ds", remaining/time.Second)
		}

		if s.JSON {
			return show.JSON(s.Stdout, object)
		}
		_, err = fmt.Fprintln(s.Stdout, text)
		return err
	})
}
