package keys

import (
	"encoding/base64"
	"unicode/utf8"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// printEntry prints the result of increment or touch. Of a Redis collection, it prints only the summary.
func printEntry(s framework.Session, e understudy.Entry) error {
	return printValue(s, e, collection.Summarize(e.Key, string(e.Value)))
}

// printValue prints e's value, or summary instead if that is not nil.
func printValue(s framework.Session, e understudy.Entry, summary *collection.Summary) (err error) {
	if !s.JSON {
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
