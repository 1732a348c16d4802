package cli

import (
	"context"
	"fmt"
	"time"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

// ttlCommand implements ttl.
type ttlCommand struct {
	key     string
	mapName string
}

func (c *ttlCommand) spec() spec {
	return spec{
		use:     "ttl KEY",
		short:   "Print the remaining TTL of a key, or none",
		minArgs: 1,
		mapName: &c.mapName,
		check:   c.check,
		route:   toAny,
	}
}

func (c *ttlCommand) check(line commandLine) (err error) {
	c.key, err = kv.ParseKeyText(line.operand())
	return err
}

// run prints a key's remaining TTL, rounded down to seconds. The JSON form is that of the HTTP API.
func (c *ttlCommand) run(ctx context.Context, s session) error {
	return s.withMap(ctx, c.mapName, func(client *understudy.Client) error {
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

		if s.json {
			return show.JSON(s.Stdout, object)
		}
		_, err = fmt.Fprintln(s.Stdout, text)
		return err
	})
}
