package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

// This file implements the --ttl flag, and the commands touch and ttl.

// ttlValue is a flag in the syntax of [kv.ParseTTL].
type ttlValue time.Duration

// Set implements pflag.Value.
func (v *ttlValue) Set(text string) error {
	d, err := kv.ParseTTL(text)
	if err != nil {
		return fmt.Errorf("use a positive duration such as 30s, 10m or 7d, at most %ds", kv.MaxTTL/time.Second)
	}
	*v = ttlValue(d)
	return nil
}

// String implements pflag.Value.
func (v *ttlValue) String() string {
	if *v == 0 {
		return ""
	}
	return time.Duration(*v).String()
}

// Type implements pflag.Value.
func (*ttlValue) Type() string { return "ttl" }

func checkTouch(args *arguments) error {
	if args.ttl == 0 {
		return errors.New("the new TTL is missing: add, for example, --ttl 30m")
	}
	return checkKey(args)
}

func (r runner) touch(ctx context.Context) error {
	return r.withMap(ctx, func(c *understudy.Client) error {
		e, err := c.Touch(ctx, r.args.operand, r.args.ttl, r.idempotencyKey())
		if err != nil {
			return r.withRetryHint(err)
		}
		return r.printEntry(e)
	})
}

// remainingTTL prints a key's remaining TTL, rounded down to seconds. The JSON form is that of the HTTP API.
func (r runner) remainingTTL(ctx context.Context) error {
	return r.withMap(ctx, func(c *understudy.Client) error {
		remaining, expires, err := c.TTL(ctx, r.args.operand)
		if err != nil {
			return err
		}

		text := "none"
		object := map[string]string{}
		if expires {
			text = remaining.Truncate(time.Second).String()
			object["ttl"] = fmt.Sprintf("%ds", remaining/time.Second)
		}

		if r.args.json {
			return show.JSON(r.Stdout, object)
		}
		_, err = fmt.Fprintln(r.Stdout, text)
		return err
	})
}
