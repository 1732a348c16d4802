package cli

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"iter"
	"os"
	"strconv"
	"unicode/utf8"

	"golang.org/x/term"

	"understudy.example/client/internal/keyfile"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// This file implements the key commands: get, put, increment, delete, list and watch.

// checkKey decodes the operand in place into the key's bytes.
func checkKey(args *arguments) (err error) {
	args.operand, err = kv.ParseKeyText(args.operand)
	return err
}

// checkPrefix decodes the operand as a prefix, which may be empty.
func checkPrefix(args *arguments) (err error) {
	if args.operand != "" {
		args.prefix, err = kv.ParseKeyText(args.operand)
	}
	return err
}

func checkGet(args *arguments) error {
	if args.raw && args.changedFlags["output"] {
		return errors.New("--raw prints only the value: remove -o")
	}
	return checkKey(args)
}

// get prints the value's exact bytes and, without --raw, a newline.
func (r runner) get(ctx context.Context) error {
	return r.withMap(ctx, func(c *understudy.Client) error {
		e, err := c.Get(ctx, r.args.operand, r.atRevision())
		if err != nil {
			return err
		}
		return r.printEntry(e)
	})
}

// printEntry prints the result of get, increment or touch.
func (r runner) printEntry(e understudy.Entry) (err error) {
	if r.args.raw {
		_, err = r.Stdout.Write(e.Value)
		return err
	}
	if !r.args.json {
		_, err = r.Stdout.Write(append(e.Value, '\n'))
		return err
	}

	item := struct {
		wire.KeyChange
		Revision kv.Revision `json:"revision"`
	}{wire.KeyChange{Key: kv.KeyText(e.Key)}, e.Revision}
	if utf8.Valid(e.Value) {
		item.Value = new(string(e.Value))
	} else {
		item.Base64 = new(base64.StdEncoding.EncodeToString(e.Value))
	}
	return show.JSON(r.Stdout, item)
}

func (a *arguments) setIfRevision(text string) (err error) {
	a.ifRevision, err = kv.ParseRevision(text)
	if err != nil || a.ifRevision == 0 {
		return errors.New("use the revision from get -o json, or --if-absent for a new key")
	}
	return nil
}

// condition returns the conditions of --if-absent and --if-revision, and the error to report if they are not met.
func (a *arguments) condition() (conditions []kv.Cond, unmet error) {
	switch key := a.operand; {
	case a.ifAbsent:
		return []kv.Cond{kv.Absent(key)}, problem.Errorf(problem.PreconditionFailed, "key %s already exists", kv.Quote(key))
	case a.ifRevision != 0:
		return []kv.Cond{understudy.Unchanged(key, a.ifRevision)}, problem.Errorf(problem.PreconditionFailed,
			"key %s is not at revision %s: read it again with get -o json", kv.Quote(key), a.ifRevision)
	}
	return nil, nil
}

func checkPair(args *arguments) (err error) {
	if args.ifAbsent && (args.ifRevision != 0 || args.keepTTL) {
		return errors.New("--if-absent requires a new key, but --if-revision and --keep-ttl an existing one")
	}
	if args.keepTTL && args.ttl != 0 {
		return errors.New("--ttl and --keep-ttl are mutually exclusive")
	}

	value := ""
	if len(args.operands) > 1 {
		value = args.operands[1]
	}
	args.operand, _, err = keyfile.ParsePair(args.operand, value)
	return err
}

func (r runner) put(ctx context.Context) error {
	value, err := r.valueToPut(ctx)
	if err != nil {
		return err
	}
	op := kv.Op{Kind: kv.OpPut, Key: r.args.operand, Value: value, TTL: r.args.ttl, KeepLease: r.args.keepTTL}
	return r.write(ctx, "set", op)
}

const errNoValue usageError = "the value is missing: use put KEY VALUE or put KEY < FILE"

// valueToPut returns the second operand, or standard input if that is "-" or missing. A missing operand requires
// input, so that "put KEY $UNSET" erases nothing.
func (r runner) valueToPut(ctx context.Context) (string, error) {
	isMissing := len(r.args.operands) == 1
	if !isMissing && r.args.operands[1] != "-" {
		return r.args.operands[1], nil
	}
	if f, ok := r.Stdin.(*os.File); ok && isMissing && term.IsTerminal(int(f.Fd())) {
		return "", errNoValue
	}

	value, err := readInput(ctx, r.Stdin, kv.MaxValue+1)
	switch {
	case err != nil:
		return "", fmt.Errorf("read standard input: %w", err)
	case len(value) > kv.MaxValue:
		return "", problem.Errorf(problem.TooLarge, "the value is too large: the limit is %d bytes (1.5 MiB)", kv.MaxValue)
	case len(value) == 0 && isMissing:
		return "", errNoValue
	}
	return string(value), nil
}

// setDelta parses --by. Unlike an integer flag, it does not read 010 as octal.
func (a *arguments) setDelta(text string) error {
	delta, ok := kv.ParseInteger(text)
	if !ok {
		return errors.New("must be a 64-bit integer such as 1 or -5")
	}
	a.delta = delta
	return nil
}

func (r runner) increment(ctx context.Context) error {
	op := understudy.Increment(r.args.operand, r.args.delta)
	op.TTL = r.args.ttl

	return r.withMap(ctx, func(c *understudy.Client) error {
		res, err := c.Txn(ctx, kv.Txn{Then: []kv.Op{op}}, r.idempotencyKey())
		if err != nil {
			return r.withRetryHint(err)
		}

		sum := strconv.AppendInt(nil, res.Op(0).Number, 10)
		return r.printEntry(understudy.Entry{Key: op.Key, Value: sum, Revision: res.Revision})
	})
}

// checkDelete validates the delete flags. A prefix deletion must be confirmed by repeating the prefix with --yes.
func checkDelete(args *arguments) error {
	text := args.operand
	switch {
	case !args.hasPrefix && args.confirmation != "":
		return errors.New("--yes requires --prefix: deleting a single key needs no confirmation")
	case !args.hasPrefix:
		return checkKey(args)
	case text != "" && args.confirmation != text:
		return fmt.Errorf("--prefix deletes all keys that begin with %[1]q: "+
			"confirm with --yes %[1]q", text)
	}
	return checkPrefix(args)
}

func (r runner) delete(ctx context.Context) error {
	// An empty prefix is confirmed with the map name. Otherwise "$P --prefix --yes $P" would delete all keys if P were
	// unset. checkDelete runs too early for this, because the name may come from the login file.
	name := cmp.Or(r.args.mapName, protocol.DefaultMapName)
	if r.args.hasPrefix && r.args.operand == "" && r.args.confirmation != name {
		return usageError(fmt.Sprintf("an empty prefix deletes all keys of map %[1]s: confirm with --yes %[1]s", name))
	}

	if r.args.hasPrefix {
		return r.deletePrefix(ctx)
	}
	return r.write(ctx, "deleted", kv.Op{Kind: kv.OpDelete, Key: r.args.operand})
}

// deletePrefix deletes all keys with the prefix in a single transaction, so that a read-only key or a failure cannot
// cause a partial deletion.
func (r runner) deletePrefix(ctx context.Context) error {
	return r.withMap(ctx, func(c *understudy.Client) error {
		op := kv.Op{Kind: kv.OpDelete, Key: r.args.prefix, End: kv.PrefixEnd(r.args.prefix)}
		res, err := c.Txn(ctx, kv.Txn{Then: []kv.Op{op}}, r.idempotencyKey())
		if err != nil {
			return r.withRetryHint(err)
		}
		prefix, count := kv.KeyText(op.Key), res.Op(0).Count
		if r.args.json {
			return show.JSON(r.Stdout, struct {
				Prefix   string      `json:"prefix"`
				Deleted  int         `json:"deleted"`
				Revision kv.Revision `json:"revision"`
				Replicas int         `json:"replicas"`
			}{prefix, count, res.Revision, res.Replicas})
		}
		_, err = fmt.Fprintf(r.Stdout, "deleted the prefix %q at revision %s, keys: %d, replicas: %d\n",
			prefix, res.Revision, count, res.Replicas)
		return err
	})
}

// write executes one operation and prints its revision and replica count. verb is "set" or "deleted".
func (r runner) write(ctx context.Context, verb string, op kv.Op) error {
	return r.withMap(ctx, func(c *understudy.Client) error {
		conditions, unmet := r.args.condition()
		res, err := c.Txn(ctx, kv.Txn{If: conditions, Then: []kv.Op{op}}, r.idempotencyKey())
		switch {
		case errors.Is(err, understudy.ErrNotFound):
			return kv.NotFound(op.Key)
		case err != nil:
			return r.withRetryHint(err)
		case !res.Succeeded:
			return unmet
		case op.Kind == kv.OpDelete && res.Op(0).Count == 0:
			return kv.NotFound(op.Key)
		case r.args.json:
			return show.JSON(r.Stdout, struct {
				Key      string      `json:"key"`
				Revision kv.Revision `json:"revision"`
				Replicas int         `json:"replicas"`
			}{kv.KeyText(op.Key), res.Revision, res.Replicas})
		}
		_, err = fmt.Fprintf(r.Stdout, "%s %q at revision %s, replicas: %d\n", verb, op.Key, res.Revision, res.Replicas)
		return err
	})
}

// atRevision returns the read option for --revision, which is a no-op if the flag is unset.
func (r runner) atRevision() understudy.ReadOption {
	if r.args.revision == 0 {
		return nil
	}
	return understudy.At(kv.Revision(r.args.revision))
}

// idempotencyKey returns the write option for --idempotency-key, which is a no-op if the flag is unset.
func (r runner) idempotencyKey() understudy.WriteOption {
	if r.args.idempotencyKey == "" {
		return nil
	}
	return understudy.IdempotencyKey(r.args.idempotencyKey)
}

// withRetryHint adds safe retry instructions to the error of a write whose outcome is unknown.
func (r runner) withRetryHint(err error) error {
	if key := understudy.RetryKey(err); key != "" {
		return fmt.Errorf("%w: to retry safely, rerun the command with --idempotency-key %s", err, key)
	}
	return err
}

// list streams the keys with the prefix, so that a large map need not fit in memory.
func (r runner) list(ctx context.Context) error {
	return r.withMap(ctx, func(c *understudy.Client) error {
		out := show.NewList(r.Stdout, r.args.json)
		if r.args.format == "table" {
			out = show.NewTableList(r.Stdout)
		}

		count := 0
		for e, err := range r.listedEntries(ctx, c) {
			count++
			if r.args.limit > 0 && count > r.args.limit {
				break
			}

			if e.IsPrefix {
				err = out.AddPrefix(e.Key)
			} else if err == nil {
				err = out.Add(e.Key, string(e.Value))
			}
			if err != nil {
				return out.Abort(err)
			}
		}
		return out.End()
	})
}

func checkList(args *arguments) error {
	switch {
	case args.changedFlags["limit"] && args.limit < 1:
		return fmt.Errorf("--limit %d is not positive: omit it to list all keys", args.limit)
	case args.changedFlags["delimiter"] && args.delimiter == "":
		return errors.New("--delimiter is empty: use a separator such as /")
	case args.delimiter != "" && args.revision != 0:
		return errors.New("--delimiter lists only the current keys: remove --revision")
	}
	return checkPrefix(args)
}

// listedEntries returns the entries that list prints. With --delimiter, each page is read at its own revision.
func (r runner) listedEntries(ctx context.Context, c *understudy.Client) iter.Seq2[understudy.Entry, error] {
	if r.args.delimiter == "" {
		return c.Scan(ctx, r.args.prefix, r.atRevision())
	}

	return func(yield func(understudy.Entry, error) bool) {
		for after := ""; ; {
			entries, next, err := c.List(ctx, r.args.prefix, after, 0, understudy.Delimiter(r.args.delimiter))
			if err != nil {
				yield(understudy.Entry{}, err)
				return
			}

			for _, e := range entries {
				if !yield(e, nil) {
					return
				}
			}
			if next == "" {
				return
			}
			after = next
		}
	}
}

// watch prints all keys and then every change until interrupted. After the first response, a timeout only warns.
func (r runner) watch(ctx context.Context) error {
	o := r.libraryOptions()
	o.RequestTimeout = r.args.timeout
	o.Log = r.warningLog() // without warnings, an outage would look like an idle map
	c, err := understudy.Open(o)
	if err != nil {
		return err
	}
	defer c.Close()

	err = r.useMap(ctx, c, func(c *understudy.Client) error { return r.printWatch(ctx, c) })
	return ignoreInterrupt(ctx, err)
}

// printWatch prints events until the watch ends.
func (r runner) printWatch(ctx context.Context, c *understudy.Client) error {
	started := false
	for event, err := range c.Watch(ctx, r.args.prefix) {
		if err != nil {
			return err
		}

		if event.Reset && started {
			r.notify("the watch was interrupted; listing all keys again")
		}
		started = true
		if err := r.printWatchEvent(event); err != nil {
			return err
		}
	}
	return nil
}

// printWatchEvent prints an event as one JSON line, or as one text line per key.
func (r runner) printWatchEvent(e understudy.Event) error {
	eventRevision := ""
	if e.Revision > 0 {
		eventRevision = e.Revision.String()
	}
	if r.args.json {
		return show.JSONLine(r.Stdout, watchEvent{e.Snapshot, e.Reset, e.Complete, eventRevision, keyChanges(e)})
	}
	for _, c := range e.Changes {
		verb, revision := "set", eventRevision
		switch {
		case e.Snapshot:
			verb, revision = "exists", c.Revision.String()
		case c.Deleted:
			verb = "deleted"
		}
		if err := show.ChangeLine(r.Stdout, revision, verb, c.Key, c.Value); err != nil {
			return err
		}
	}
	return nil
}

// watchEvent is the JSON form of a watch event.
type watchEvent struct {
	Snapshot bool             `json:"snapshot,omitempty"`
	Reset    bool             `json:"reset,omitempty"`
	Complete bool             `json:"complete,omitempty"`
	Revision string           `json:"revision,omitempty"`
	Changes  []wire.KeyChange `json:"changes"`
}

// keyChanges converts an event's changes to their JSON form, encoding non-UTF-8 values as base64.
func keyChanges(e understudy.Event) []wire.KeyChange {
	out := make([]wire.KeyChange, 0, len(e.Changes))
	for _, c := range e.Changes {
		k := wire.KeyChange{Key: kv.KeyText(c.Key), Deleted: c.Deleted}
		switch {
		case c.Deleted:
		case utf8.Valid(c.Value):
			k.Value = new(string(c.Value))
		default:
			k.Base64 = new(base64.StdEncoding.EncodeToString(c.Value))
		}
		out = append(out, k)
	}
	return out
}
