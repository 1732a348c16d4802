package migrate

import (
	"context"
	"slices"
)

// Source is where a check or a copy reads: an [Endpoint] or a [File].
type Source interface {
	open(ctx context.Context, o Options) (source, error)
}

// source is a server or a file. Its methods on keys concern the selected database.
type source interface {
	// databases returns about how many keys each nonempty database has.
	databases(ctx context.Context) (map[int]int64, error)
	selectDatabase(ctx context.Context, number int) error
	selectedDatabase() int

	// scan visits the names in batches. describe and read may rely on getting only names of the current batch.
	scan(ctx context.Context, visit func(names []string) error) error
	// describe returns one key per name, with its type and TTL.
	describe(ctx context.Context, names []string) ([]*key, error)
	// read reads the named keys in bounded memory, and returns them in the same order. It passes visit the keys that have a
	// new page, and stops reading those that visit fails. Errors that concern only one key become its failure.
	read(ctx context.Context, names []string, visit func([]*key) error) ([]*key, error)
	// findMissing visits the names of list that the source lacks. It may call list more than once.
	findMissing(ctx context.Context, list func(batchFunc) error, visit batchFunc) error

	// libraries returns the number of libraries of functions, as far as it is known.
	libraries() int
	close()
}

// batchFunc processes the names from one step of a scan.
type batchFunc func(ctx context.Context, names []string) error

// missingNames returns the names of the keys that are known not to exist.
func missingNames(keys []*key) []string {
	return namesOf(slices.DeleteFunc(keys, func(k *key) bool { return k.typeName != typeNone }))
}
