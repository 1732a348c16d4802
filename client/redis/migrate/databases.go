package migrate

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	redigo "github.com/gomodule/redigo/redis"

	"understudy.example/pkg/kv/redisformat"
)

// maxProbedDatabases bounds the search for databases on a server that does not permit INFO.
const maxProbedDatabases = 1 << 16

func (s *server) selectedDatabase() int { return s.selected }

func (s *server) selectDatabase(ctx context.Context, number int) error {
	if number == s.selected {
		return nil
	}
	if s.ignoresSelect {
		return fmt.Errorf("SELECT on %s: %w", s, redigo.Error("ERR the server has only one database"))
	}
	if _, err := s.do(ctx, "SELECT", number); err != nil {
		return err
	}
	s.selected = number
	return nil
}

// databases returns about how many keys each nonempty database has that the URL refers to.
//
// A count of 0 proves nothing, because Kvrocks counts its keys only on request, and a proxy's INFO lags behind. So it also
// looks into the databases that INFO omits.
func (s *server) databases(ctx context.Context) (map[int]int64, error) {
	sizes := map[int]int64{}
	if s.hasDatabase {
		return sizes, s.countKeys(ctx, s.database, sizes)
	}

	limit := redisformat.NumDatabases
	if !s.isUnderstudy() {
		if err := s.readCounts(ctx, sizes); err != nil {
			return nil, err
		}
		if len(s.info) == 0 {
			limit = maxProbedDatabases
		}
	}

	for number := range limit {
		if sizes[number] > 0 {
			continue
		}

		err := s.countKeys(ctx, number, sizes)
		isEnd := codeOf(err) == "ERR" || (isRejection(err) && len(s.info) > 0 && !s.isUnderstudy())
		switch {
		case number > 0 && isEnd: // There is no such database, or INFO must be trusted.
			return sizes, nil
		case err != nil:
			return nil, fmt.Errorf("list databases: %w", err)
		}
	}
	return sizes, nil
}

// readCounts adds the databases that INFO lists.
func (s *server) readCounts(ctx context.Context, sizes map[int]int64) error {
	info, err := s.readInfo(ctx)
	for name, field := range info {
		if number, err := strconv.Atoi(strings.TrimPrefix(name, "db")); err == nil && counter(field, "keys") > 0 {
			sizes[number] = counter(field, "keys")
		}
	}
	return err
}

// errFound ends a scan at its first key.
var errFound = errors.New("found a key")

// countKeys adds a database to sizes if it has any key.
func (s *server) countKeys(ctx context.Context, database int, sizes map[int]int64) error {
	if err := s.selectDatabase(ctx, database); err != nil {
		return err
	}

	size, err := redigo.Int64(s.do(ctx, "DBSIZE"))
	if size > 0 {
		sizes[database] = size
		return nil
	}
	if s.isUnderstudy() || (err != nil && !isRejection(err)) {
		return err
	}

	err = s.scan(ctx, func(names []string) error {
		if len(names) == 0 {
			return nil
		}
		sizes[database] = int64(len(names))
		return errFound
	})
	if errors.Is(err, errFound) {
		return nil
	}
	return err
}
