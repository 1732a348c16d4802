package backup

import (
	"errors"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// source yields n keys, two per step, and then returns err.
type source struct {
	n, read int
	err     error
	done    bool
}

func (s *source) all(yield func(entry) error) error {
	defer func() { s.done = true }()
	value := strings.Repeat("x", batchBytes/2)
	for s.read < s.n {
		s.read++
		if err := yield(backupEntry(strconv.Itoa(s.read), value)); err != nil {
			return err
		}
	}
	return s.err
}

func TestReadAhead_PreservesOrderAndError(t *testing.T) {
	for n := range 10 {
		consumed := 0
		require.NoError(t, readAhead((&source{n: n}).all)(func(e entry) error {
			consumed++
			require.Equal(t, strconv.Itoa(consumed), e.Key)
			return nil
		}))
		require.Equal(t, n, consumed)
		corrupt := &source{n: n, err: errors.New("damaged")}
		require.Equal(t, corrupt.err, skipKeys(mapLine{}, readAhead(corrupt.all)))
	}
}

func TestReadAhead_IsBoundedAndStopsOnFailure(t *testing.T) {
	for _, n := range []int{1, 5, 100} {
		synctest.Test(t, func(t *testing.T) {
			s, rejected := &source{n: n}, errors.New("refused")
			require.Equal(t, rejected, readAhead(s.all)(func(entry) error {
				synctest.Wait()
				return rejected
			}))
			require.True(t, s.done)
			require.Equal(t, min(n, 6), s.read)
		})
	}
}
