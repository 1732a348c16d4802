package keys

import (
	"context"
	"errors"
	"fmt"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/understudy"
)

// keyWrite is a put or a deletion of one key.
type keyWrite struct {
	mapName        string
	op             kv.Op
	verb           string // "set" or "deleted"
	idempotencyKey IdempotencyFlag
	conditions     []kv.Cond
	unmet          error // the result if the conditions are not met
}

// writeKey executes w, and prints its revision and replica count.
func writeKey(ctx context.Context, s framework.Session, w keyWrite) error {
	if err := collection.CheckWritable(w.op.Key); err != nil {
		return err
	}

	return s.WithMap(ctx, w.mapName, func(c *understudy.Client) error {
		res, err := Commit(ctx, c, kv.Txn{If: w.conditions, Then: []kv.Op{w.op}}, w.idempotencyKey)
		switch {
		case errors.Is(err, understudy.ErrNotFound):
			return kv.NotFound(w.op.Key)
		case err != nil:
			return WithRetryHint(err)
		case !res.Succeeded:
			return w.unmet
		case w.op.Kind == kv.OpDelete && res.Op(0).Count == 0:
			return kv.NotFound(w.op.Key)
		case s.JSON:
			return show.JSON(s.Stdout, struct {
				Key      string      `json:"key"`
				Revision kv.Revision `json:"revision"`
				Replicas int         `json:"replicas"`
			}{kv.KeyText(w.op.Key), res.Revision, res.Replicas})
		}

		_, err = fmt.Fprintf(s.Stdout, "%s %q at revision %s, replicas: %d\n", w.verb, w.op.Key, res.Revision, res.Replicas)
		return err
	})
}

// WithRetryHint adds safe retry instructions to the error of a write whose outcome is unknown.
func WithRetryHint(err error) error {
	if key := understudy.RetryKey(err); key != "" {
		return fmt.Errorf("%w: to retry safely, rerun the command with --idempotency-key %s", err, key)
	}
	return err
}
