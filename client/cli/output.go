package cli

import (
	"encoding/base64"
	"fmt"
	"io"
	"os"
	"unicode/utf8"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// printResult prints v with format, or as JSON.
func printResult[T any](s session, v T, format func(io.Writer, T) error) error {
	if s.json {
		return show.JSON(s.Stdout, v)
	}
	return format(s.Stdout, v)
}

// printEntry prints the result of increment or touch. Of a Redis collection, it prints only the summary.
func printEntry(s session, e understudy.Entry) error {
	return printValue(s, e, collection.Summarize(e.Key, string(e.Value)))
}

// printValue prints e's value, or summary instead if that is not nil.
func printValue(s session, e understudy.Entry, summary *collection.Summary) (err error) {
	if !s.json {
		if summary != nil {
			e.Value = []byte(summary.String())
		}
		_, err = s.Stdout.Write(append(e.Value, '\n'))
		return err
	}

	item := struct {
		wire.KeyChange
		*collection.Summary
		Revision kv.Revision `json:"revision"`
	}{wire.KeyChange{Key: kv.KeyText(e.Key)}, summary, e.Revision}
	switch {
	case summary != nil:
	case utf8.Valid(e.Value):
		item.Value = new(string(e.Value))
	default:
		item.Base64 = new(base64.StdEncoding.EncodeToString(e.Value))
	}
	return show.JSON(s.Stdout, item)
}

// makePrivate removes group and other permissions from the file that standard output is redirected to, if any. Shells
// usually create it world-readable.
func makePrivate(stdout io.Writer) error {
	f, ok := stdout.(*os.File)
	if !ok {
		return nil
	}

	info, err := f.Stat()
	if err != nil || !info.Mode().IsRegular() || info.Mode()&0o077 == 0 {
		return err
	}
	if err := f.Chmod(info.Mode().Perm() &^ 0o077); err != nil {
		return fmt.Errorf("cannot make the output file private, so no secret was written: %w", err)
	}
	return nil
}
