package spool

import (
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// The limit is exact: a line that just fits is buffered, and one more byte is dropped.
func TestWriter_DropsLinesAboveLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		read, write := io.Pipe()
		w := New(write)
		send := func(n int) {
			_, err := w.Write([]byte(strings.Repeat("x", n-1) + "\n"))
			require.NoError(t, err)
		}
		send(10)
		synctest.Wait() // the first line is now in flight
		send(MaxPending - 2)
		send(2)
		require.Zero(t, w.Dropped())
		send(1)
		require.Equal(t, 1, w.Dropped())

		start := time.Now()
		w.Close()
		require.Equal(t, closeTimeout, time.Since(start), "Close times out")
		require.NoError(t, read.Close())
		synctest.Wait()
	})
}

func TestWriter_DropsLinesAfterReaderCloses(t *testing.T) {
	read, write := io.Pipe()
	require.NoError(t, read.Close())
	w := New(write)
	_, err := w.Write([]byte("one\ntwo\n"))
	require.NoError(t, err)
	w.Close()
	require.Equal(t, 2, w.Dropped())
	w.Close()
}
