package spool

import (
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// The bound is exact: a line that fits is kept, one byte more is dropped.
func TestWriterAtItsLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		read, write := io.Pipe()
		o := New(write)
		send := func(n int) {
			_, err := o.Write([]byte(strings.Repeat("x", n-1) + "\n"))
			require.NoError(t, err)
		}
		send(10)
		synctest.Wait() // it is being written
		send(MaxPending - 2)
		send(2)
		require.Zero(t, o.Dropped())
		send(1)
		require.Equal(t, 1, o.Dropped())

		began := time.Now()
		o.Close()
		require.Equal(t, closeTimeout, time.Since(began), "the end does not wait for long")
		require.NoError(t, read.Close())
		synctest.Wait()
	})
}

func TestALogWhoseReaderHasEnded(t *testing.T) {
	read, write := io.Pipe()
	require.NoError(t, read.Close())
	o := New(write)
	_, err := o.Write([]byte("one\ntwo\n"))
	require.NoError(t, err)
	o.Close()
	require.Equal(t, 2, o.Dropped())
	o.Close()
}
